//! In which order a home gives up the experts of a layer, and how much of each layer it keeps.
//!
//! Owns [`LayerOrder`] and [`choose`]. This is most of what a plan takes, so sums are kept up to date instead of made again: the harm of
//! giving an expert up changes only where a token that needs it loses its first expert, or another one that counts.

/// Experts whose least worth is kept, so that the least of all is found without looking at each.
const BLOCK: usize = 16;
/// Differences below this share of a token's time are of rounding.
const ROUNDING: f64 = 1e-9;

/// Which tokens of a home need each expert of a layer.
pub(crate) struct LayerUse<'a> {
    routes: &'a [u16],
    /// How many experts a token chooses.
    chosen: usize,
    /// Seconds that one more expert elsewhere costs a token that already has so many, `[chosen + 1]`.
    steps: Vec<f64>,
    /// Seconds that a token takes with all experts elsewhere, over the tokens.
    most_s: f64,
    tokens_of: Vec<Vec<u32>>,
}

impl<'a> LayerUse<'a> {
    /// `routes` are `[tokens, chosen]`; `layer_s` are seconds by how many of a token's experts are elsewhere, `[chosen + 1]`.
    pub fn new(routes: &'a [u16], layer_s: &[f64], experts: usize) -> Self {
        let chosen = layer_s.len() - 1;
        let tokens = (routes.len() / chosen).max(1) as f64;
        let at = |elsewhere: usize| layer_s[elsewhere.min(chosen)] / tokens;
        let mut tokens_of = vec![Vec::new(); experts];
        for (token, chosen) in (0u32..).zip(routes.chunks_exact(chosen)) {
            chosen.iter().for_each(|&expert| tokens_of[usize::from(expert)].push(token));
        }
        let steps = (0..=chosen).map(|elsewhere| at(elsewhere + 1) - at(elsewhere)).collect();
        Self { routes, chosen, steps, most_s: at(chosen), tokens_of }
    }
}

/// One layer of one home: the order in which its experts are given up, and what that costs.
#[derive(Default)]
pub(crate) struct LayerOrder {
    /// The last ones are kept longest.
    order: Vec<u16>,
    /// Seconds a token loses, and bytes, with `0..=experts` of them kept.
    loss: Vec<f64>,
    bytes: Vec<u64>,
    /// The numbers of experts that are best to keep at some price of a byte, ascending.
    corners: Vec<u16>,
}

impl LayerOrder {
    /// `harm` is what giving each expert up costs besides the home's own tokens.
    pub fn new(used: &LayerUse<'_>, bytes: &[u64], mut harm: Vec<f64>) -> Self {
        let LayerUse { routes, chosen, steps, tokens_of, .. } = used;
        let (experts, chosen) = (bytes.len(), *chosen);
        for (harm, tokens) in harm.iter_mut().zip(tokens_of) {
            *harm += tokens.len() as f64 * steps[0];
        }
        // A byte of each; where nothing more is lost, the rarest goes first.
        let per_byte: Vec<f64> = bytes.iter().map(|bytes| 1.0 / (*bytes).max(1) as f64).collect();
        let rare = |expert: usize| 1e-9 * used.most_s * tokens_of[expert].len() as f64;
        let mut worth =
            Worth::new((0..experts).map(|expert| (harm[expert] + rare(expert)) * per_byte[expert]).collect());
        let mut elsewhere = vec![0u8; routes.len() / chosen];
        let (mut order, mut loss) = (Vec::with_capacity(experts), vec![0.0]);
        let mut kept_bytes = vec![bytes.iter().sum::<u64>()];
        for _ in 0..experts {
            let expert = worth.take_least();
            loss.push(loss[loss.len() - 1] + harm[expert]);
            kept_bytes.push(kept_bytes[kept_bytes.len() - 1] - bytes[expert]);
            order.push(expert as u16);
            for &token in &tokens_of[expert] {
                let token = token as usize;
                let before = usize::from(elsewhere[token]);
                let change = steps[(before + 1).min(chosen)] - steps[before.min(chosen)];
                elsewhere[token] = elsewhere[token].saturating_add(1);
                if change.abs() > ROUNDING * used.most_s {
                    for &other in &routes[token * chosen..][..chosen] {
                        let other = usize::from(other);
                        harm[other] += change;
                        worth.change(other, change * per_byte[other]);
                    }
                }
            }
        }
        loss.reverse();
        kept_bytes.reverse();
        let corners = corners(&loss, &kept_bytes);
        Self { order, loss, bytes: kept_bytes, corners }
    }

    /// Seconds saved per byte where `more` are kept instead of `now`.
    fn gain(&self, now: usize, more: usize) -> f64 {
        (self.loss[now] - self.loss[more]) / (self.bytes[more] - self.bytes[now]).max(1) as f64
    }
}

/// The corners of the lower convex hull of the loss over the bytes, from none to where more saves nothing.
fn corners(loss: &[f64], bytes: &[u64]) -> Vec<u16> {
    let mut corners: Vec<u16> = Vec::new();
    let gain = |from: u16, to: usize| {
        let from = usize::from(from);
        (loss[from] - loss[to]) / (bytes[to] - bytes[from]).max(1) as f64
    };
    for kept in 0..loss.len() {
        while let [.., before, last] = corners[..]
            && gain(before, usize::from(last)) <= gain(last, kept)
        {
            corners.pop();
        }
        if corners.last().is_none_or(|&last| gain(last, kept) > 0.0) {
            corners.push(kept as u16);
        }
    }
    corners
}

/// What a byte of each expert is worth, and the least of them by block.
struct Worth {
    /// Infinite where the expert is given up.
    each: Vec<f64>,
    least: Vec<f64>,
}

impl Worth {
    fn new(each: Vec<f64>) -> Self {
        let least = each.chunks(BLOCK).map(least_of).collect();
        Self { each, least }
    }

    /// The first of those that are worth least, which counts no more.
    fn take_least(&mut self) -> usize {
        let least = least_of(&self.least);
        let block = self.least.iter().position(|worth| *worth == least).unwrap_or(0);
        let (start, end) = self.bounds(block);
        let among = &mut self.each[start..end];
        let place = among.iter().position(|worth| *worth == least).unwrap_or(0);
        among[place] = f64::INFINITY;
        self.least[block] = least_of(among);
        start + place
    }

    fn change(&mut self, expert: usize, by: f64) {
        let block = expert / BLOCK;
        let was_least = self.each[expert] == self.least[block];
        self.each[expert] += by;
        if self.each[expert] <= self.least[block] {
            self.least[block] = self.each[expert];
        } else if was_least {
            let (start, end) = self.bounds(block);
            self.least[block] = least_of(&self.each[start..end]);
        }
    }

    fn bounds(&self, block: usize) -> (usize, usize) {
        (block * BLOCK, self.each.len().min((block + 1) * BLOCK))
    }
}

fn least_of(values: &[f64]) -> f64 {
    values.iter().copied().fold(f64::INFINITY, |least, value| if value < least { value } else { least })
}

/// How much of each layer to keep within the room, `[layers][experts]`: what saves most per byte, as far as it fits, and then whatever saves
/// most in the room that is left.
pub(crate) fn choose<'a>(orders: impl Iterator<Item = &'a LayerOrder>, room_bytes: u64) -> Vec<Vec<bool>> {
    let layers: Vec<&LayerOrder> = orders.collect();
    let steps = layers.iter().enumerate().flat_map(|(layer, order)| {
        let pairs = order.corners.windows(2).map(|pair| [pair[0], pair[1]].map(usize::from));
        pairs.map(move |[now, more]| (order.gain(now, more), layer, more))
    });
    let mut steps: Vec<_> = steps.collect();
    steps.sort_by(|a, b| b.0.total_cmp(&a.0));
    let (mut counts, mut room) = (vec![0; layers.len()], room_bytes);
    for (_, layer, more) in steps {
        let bytes = layers[layer].bytes[more] - layers[layer].bytes[counts[layer]];
        let Some(left) = room.checked_sub(bytes) else { break };
        (counts[layer], room) = (more, left);
    }
    while let Some((layer, more)) = best_addition(&layers, &counts, room) {
        room -= layers[layer].bytes[more] - layers[layer].bytes[counts[layer]];
        counts[layer] = more;
    }
    let each = layers.iter().zip(counts).map(|(order, count)| {
        let mut kept = vec![false; order.order.len()];
        order.order[order.order.len() - count..].iter().for_each(|&expert| kept[usize::from(expert)] = true);
        kept
    });
    each.collect()
}

/// The layer that gains most per byte within the room, and how many of its experts to keep then.
fn best_addition(layers: &[&LayerOrder], counts: &[usize], room_bytes: u64) -> Option<(usize, usize)> {
    let mut best: Option<(f64, usize, usize)> = None;
    for (layer, (order, &now)) in layers.iter().zip(counts).enumerate() {
        let affordable =
            (now + 1..order.loss.len()).take_while(|&more| order.bytes[more] - order.bytes[now] <= room_bytes);
        for more in affordable {
            let gain = order.gain(now, more);
            if gain > best.map_or(0.0, |(most, ..)| most) {
                best = Some((gain, layer, more));
            }
        }
    }
    best.map(|(_, layer, more)| (layer, more))
}
