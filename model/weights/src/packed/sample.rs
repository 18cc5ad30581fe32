//! Random blocks for tests and benchmarks.

use half::f16;

use super::Encoding;

impl Encoding {
    /// `blocks` pseudo-random blocks. Every bit varies, except that scales are chosen to give finite values of about
    /// 0.1 or less. FP8 elements are unscaled and reach 448.
    pub fn random_blocks(self, blocks: usize, seed: u64) -> Vec<u8> {
        let mut state = seed;
        // SplitMix64.
        let mut next = || {
            state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
            let mixed = (state ^ state >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
            let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
            mixed ^ mixed >> 31
        };
        let mut bytes = vec![0; blocks * self.block_bytes()];
        for chunk in bytes.chunks_mut(8) {
            chunk.copy_from_slice(&next().to_le_bytes()[..chunk.len()]);
        }
        // The offset of each f16 field, and the largest factor that it is multiplied by.
        let halves: &[(usize, f32)] = match self {
            Self::Q4_0 => &[(0, 8.0)],
            Self::Q4_1 => &[(0, 15.0), (2, 2.0)],
            Self::Q5_0 => &[(0, 16.0)],
            Self::Q5_1 => &[(0, 31.0), (2, 2.0)],
            Self::Q8_0 | Self::IQ4_NL => &[(0, 128.0)],
            Self::Q2_K => &[(80, 45.0), (82, 30.0)],
            Self::Q3_K => &[(108, 128.0)],
            Self::Q4_K => &[(0, 945.0), (2, 126.0)],
            Self::Q5_K => &[(0, 1953.0), (2, 126.0)],
            Self::Q6_K => &[(208, 4096.0)],
            Self::IQ4_XS => &[(0, 4096.0)],
            Self::IQ1_S => &[(0, 17.0)],
            Self::IQ2_XXS | Self::IQ2_XS | Self::IQ2_S => &[(0, 167.0)],
            Self::IQ3_XXS | Self::IQ3_S => &[(0, 481.0)],
            Self::Q1_0 => &[(0, 1.0)],
            Self::Q2_0 => &[(0, 2.0)],
            Self::TQ1_0 => &[(52, 1.0)],
            Self::TQ2_0 => &[(64, 2.0)],
            Self::IQ1_M | Self::MXFP4 | Self::NVFP4 | Self::FP8 => &[],
        };
        for block in bytes.chunks_exact_mut(self.block_bytes()) {
            for (at, factor) in halves {
                let share = f32::from(next() as i16) / 32768.0;
                block[*at..][..2].copy_from_slice(&f16::from_f32(0.1 * share / factor).to_le_bytes());
            }
            match self {
                Self::MXFP4 => block[0] = 118 + block[0] % 4,
                Self::NVFP4 => block[..4].iter_mut().for_each(|scale| *scale %= 12),
                // Fix the top three exponent bits of the scale, so that it is below 2^-7. The sign stays random.
                Self::IQ1_M => block[55] = block[55] & 0x8F | 0x10,
                Self::FP8 if block[0] & 0x7F == 0x7F => block[0] -= 1,
                _ => {}
            }
        }
        bytes
    }
}
