//! Selects the instance of a generic kernel function.

/// The instance of `$function` for the [`Format`](super::formats::Format) of `$encoding`.
macro_rules! by_format {
    ($encoding:expr, $function:ident) => {{
        use coel_weights::packed::Encoding;
        use $crate::cpu::packed::{codebook_formats, formats, low_bit_formats};
        match $encoding {
            Encoding::Q4_0 => $function::<formats::Q40>,
            Encoding::Q4_1 => $function::<formats::Q41>,
            Encoding::Q5_0 => $function::<formats::Q50>,
            Encoding::Q5_1 => $function::<formats::Q51>,
            Encoding::Q8_0 => $function::<formats::Q80>,
            Encoding::Q2_K => $function::<formats::Q2K>,
            Encoding::Q3_K => $function::<formats::Q3K>,
            Encoding::Q4_K => $function::<formats::Q4K>,
            Encoding::Q5_K => $function::<formats::Q5K>,
            Encoding::Q6_K => $function::<formats::Q6K>,
            Encoding::IQ1_S => $function::<codebook_formats::Iq1S>,
            Encoding::IQ1_M => $function::<codebook_formats::Iq1M>,
            Encoding::IQ2_XXS => $function::<codebook_formats::Iq2Xxs>,
            Encoding::IQ2_XS => $function::<codebook_formats::Iq2Xs>,
            Encoding::IQ2_S => $function::<codebook_formats::Iq2S>,
            Encoding::IQ3_XXS => $function::<codebook_formats::Iq3Xxs>,
            Encoding::IQ3_S => $function::<codebook_formats::Iq3S>,
            Encoding::IQ4_NL => $function::<formats::Iq4Nl>,
            Encoding::IQ4_XS => $function::<formats::Iq4Xs>,
            Encoding::MXFP4 => $function::<formats::Mxfp4>,
            Encoding::Q1_0 => $function::<low_bit_formats::Q10>,
            Encoding::Q2_0 => $function::<low_bit_formats::Q20>,
            Encoding::TQ1_0 => $function::<low_bit_formats::Tq10>,
            Encoding::TQ2_0 => $function::<low_bit_formats::Tq20>,
            Encoding::NVFP4 => $function::<low_bit_formats::Nvfp4>,
            other => unreachable!("{other} has no integer kernel"),
        }
    }};
}

/// The instance of `$function` for the level width `$bits`.
macro_rules! by_width {
    ($bits:expr, $function:ident) => {{
        use $crate::cpu::packed::formats;
        match $bits {
            formats::TWO_BITS => $function::<{ formats::TWO_BITS }>,
            formats::FOUR_BITS => $function::<{ formats::FOUR_BITS }>,
            formats::FIVE_BITS => $function::<{ formats::FIVE_BITS }>,
            formats::SIX_BITS => $function::<{ formats::SIX_BITS }>,
            formats::SEVEN_BITS => $function::<{ formats::SEVEN_BITS }>,
            formats::SIX_BITS_WHOLE => $function::<{ formats::SIX_BITS_WHOLE }>,
            formats::SEVEN_BITS_WHOLE => $function::<{ formats::SEVEN_BITS_WHOLE }>,
            _ => $function::<{ formats::EIGHT_BITS }>,
        }
    }};
}

pub(super) use {by_format, by_width};
