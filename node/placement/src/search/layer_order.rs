//! Computes the order in which a home drops a layer's experts, and how many of each layer it keeps.
//!
//! This dominates planning time, so costs are updated incrementally. Dropping an expert changes the cost of another
//! only if a token needs both, and that token's marginal latency changes.

/// Experts per block. Each block caches its minimum, so that finding the overall minimum needs no full scan.
const BLOCK: usize = 16;
/// Differences below this fraction of a token's time are rounding error.
const ROUNDING: f64 = 1e-9;

/// An index from each expert of a layer to the home's tokens that need it.
pub(crate) struct LayerUse<'a> {
    routes: &'a [u16],
    /// Experts per token (top-k).
    chosen: usize,
    /// The marginal cost in seconds of one more remote expert, indexed by a token's remote experts so far.
    /// `[chosen + 1]`.
    steps: Vec<f64>,
    /// The layer's time with all experts remote, divided by the number of tokens.
    all_remote_s: f64,
    /// The tokens that need each expert.
    tokens_of: Vec<Vec<u32>>,
}

impl<'a> LayerUse<'a> {
    /// `routes` is `[tokens, chosen]`. `layer_s` has the seconds by number of remote experts, `[chosen + 1]`.
    pub fn new(routes: &'a [u16], layer_s: &[f64], experts: usize) -> Self {
        let chosen = layer_s.len() - 1;
        let tokens = (routes.len() / chosen).max(1) as f64;
        let at = |remote: usize| layer_s[remote.min(chosen)] / tokens;
        let mut tokens_of = vec![Vec::new(); experts];
        for (token, route) in (0u32..).zip(routes.chunks_exact(chosen)) {
            for &expert in route {
                tokens_of[usize::from(expert)].push(token);
            }
        }
        let steps = (0..=chosen).map(|remote| at(remote + 1) - at(remote)).collect();
        Self { routes, chosen, steps, all_remote_s: at(chosen), tokens_of }
    }
}

/// One layer of one home: the order in which its experts are dropped, and the resulting costs.
#[derive(Default)]
pub(crate) struct LayerOrder {
    /// The experts in the order in which they are dropped.
    order: Vec<u16>,
    /// The cost in seconds per token, and the bytes used, indexed by the number of experts kept.
    loss: Vec<f64>,
    bytes: Vec<u64>,
    /// The expert counts that are optimal at some price per byte, ascending.
    hull_points: Vec<u16>,
}

impl LayerOrder {
    /// `harm` is the cost of dropping each expert, apart from the effect on the home's own tokens.
    pub fn new(used: &LayerUse<'_>, bytes: &[u64], mut harm: Vec<f64>) -> Self {
        let LayerUse { routes, chosen, steps, tokens_of, .. } = used;
        let experts = bytes.len();
        let chosen = *chosen;
        for (harm, tokens) in harm.iter_mut().zip(tokens_of) {
            *harm += tokens.len() as f64 * steps[0];
        }
        // Rank by cost per byte. Among experts that cost nothing to drop, the rarest goes first.
        let per_byte: Vec<f64> = bytes.iter().map(|bytes| 1.0 / (*bytes).max(1) as f64).collect();
        let tie_breaker = |expert: usize| 1e-9 * used.all_remote_s * tokens_of[expert].len() as f64;
        let mut worth = ExpertValues::new(
            (0..experts).map(|expert| (harm[expert] + tie_breaker(expert)) * per_byte[expert]).collect(),
        );
        // The number of each token's experts that have been dropped.
        let mut remote = vec![0u8; routes.len() / chosen];
        let mut order = Vec::with_capacity(experts);
        let mut loss = vec![0.0];
        let mut kept_bytes = vec![bytes.iter().sum::<u64>()];
        for _ in 0..experts {
            let expert = worth.take_least();
            loss.push(loss[loss.len() - 1] + harm[expert]);
            kept_bytes.push(kept_bytes[kept_bytes.len() - 1] - bytes[expert]);
            order.push(expert as u16);
            for &token in &tokens_of[expert] {
                let token = token as usize;
                let before = usize::from(remote[token]);
                let change = steps[(before + 1).min(chosen)] - steps[before.min(chosen)];
                remote[token] = remote[token].saturating_add(1);
                if change.abs() > ROUNDING * used.all_remote_s {
                    for &other in &routes[token * chosen..][..chosen] {
                        let other = usize::from(other);
                        harm[other] += change;
                        worth.change(other, change * per_byte[other]);
                    }
                }
            }
        }
        // Index both by the number of experts kept, instead of dropped.
        loss.reverse();
        kept_bytes.reverse();
        let hull_points = hull_points(&loss, &kept_bytes);
        Self { order, loss, bytes: kept_bytes, hull_points }
    }

    /// Seconds saved per byte by keeping `more` experts instead of `now`.
    fn gain(&self, now: usize, more: usize) -> f64 {
        (self.loss[now] - self.loss[more]) / (self.bytes[more] - self.bytes[now]).max(1) as f64
    }
}

/// The vertices of the lower convex hull of loss against bytes, from no experts to the point where more save nothing.
fn hull_points(loss: &[f64], bytes: &[u64]) -> Vec<u16> {
    let mut hull_points: Vec<u16> = Vec::new();
    let gain = |from: u16, to: usize| {
        let from = usize::from(from);
        (loss[from] - loss[to]) / (bytes[to] - bytes[from]).max(1) as f64
    };
    for kept in 0..loss.len() {
        while let [.., before, last] = hull_points[..]
            && gain(before, usize::from(last)) <= gain(last, kept)
        {
            hull_points.pop();
        }
        if hull_points.last().is_none_or(|&last| gain(last, kept) > 0.0) {
            hull_points.push(kept as u16);
        }
    }
    hull_points
}

/// Each expert's value per byte, and the minimum of each block.
struct ExpertValues {
    /// Infinite for dropped experts.
    each: Vec<f64>,
    least: Vec<f64>,
}

impl ExpertValues {
    fn new(each: Vec<f64>) -> Self {
        let least = each.chunks(BLOCK).map(least_of).collect();
        Self { each, least }
    }

    /// Removes and returns the first expert with the lowest value.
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

/// The experts to keep within `room_bytes`, `[layers][experts]`. Takes hull steps by descending gain per byte while
/// they fit, then fills the remainder greedily.
pub(crate) fn choose<'a>(orders: impl Iterator<Item = &'a LayerOrder>, room_bytes: u64) -> Vec<Vec<bool>> {
    let layers: Vec<&LayerOrder> = orders.collect();
    let steps = layers.iter().enumerate().flat_map(|(layer, order)| {
        let pairs = order.hull_points.array_windows().map(|pair| pair.map(usize::from));
        pairs.map(move |[now, more]| (order.gain(now, more), layer, more))
    });
    let mut steps: Vec<_> = steps.collect();
    steps.sort_by(|(a_gain, ..), (b_gain, ..)| b_gain.total_cmp(a_gain));
    let mut counts = vec![0_usize; layers.len()];
    let mut room = room_bytes;
    for (_, layer, more) in steps {
        let bytes = layers[layer].bytes[more] - layers[layer].bytes[counts[layer]];
        let Some(left) = room.checked_sub(bytes) else { break };
        counts[layer] = more;
        room = left;
    }
    while let Some((layer, more)) = best_addition(&layers, &counts, room) {
        room -= layers[layer].bytes[more] - layers[layer].bytes[counts[layer]];
        counts[layer] = more;
    }
    let each = layers.iter().zip(counts).map(|(order, count)| {
        let mut kept = vec![false; order.order.len()];
        let dropped = order.order.len() - count;
        for &expert in &order.order[dropped..] {
            kept[usize::from(expert)] = true;
        }
        kept
    });
    each.collect()
}

/// The addition with the highest gain per byte that fits: the layer, and its new expert count.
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
