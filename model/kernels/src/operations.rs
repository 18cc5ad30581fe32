//! The operations of a decoder layer, declared once.
//!
//! Each declaration becomes a method of [`Kernels`](crate::Kernels), a method of [`DynKernels`](crate::DynKernels), and
//! the code that forwards from `DynKernels` to `Kernels`. `handle![Rows]` is the device's own tensor type in `Kernels`
//! and the erased one in `DynKernels`.
//!
//! To add an operation, declare it here and implement it for each device. Give it a default body that uses other
//! operations: both traits are public, so a method without a default would break external implementations. If other
//! operations cannot express it, the default is [`unsupported`], and the loader checks `has_extended_operations` or
//! `has_stream_operations`.

/// The default of an operation that other operations cannot express.
pub(crate) fn unsupported(operation: &str) -> ! {
    panic!("these kernels do not implement `{operation}`")
}

/// Passes the list of operations to the macro `$generate`.
macro_rules! operations {
    ($generate:ident) => {
        $generate! {
            /// Uploads `values` as `[values.len() / width, width]`.
            fn upload(self: &Self, values: Vec<f32>, width: usize) -> handle![Rows];

            /// The values of `rows`, row-major; waits for the device.
            fn download(self: &Self, rows: handle![Rows]) -> Vec<f32>;

            /// Concatenates the row ranges `(first, count)` of `rows`. `ranges` must not be empty.
            fn select(self: &Self, rows: &handle![Rows], ranges: &[(usize, usize)]) -> handle![Rows];

            /// Multiplies `x [n, in]` by each matrix and adds its bias, giving `[n, out]` each.
            fn linears(
                self: &mut Self,
                x: &handle![Rows],
                matrices: &[(&handle![Matrix], Option<&handle![Vector]>)]
            ) -> Vec<handle![Rows]>;

            /// `x [n, in] -> [n, out]`.
            fn linear(
                self: &mut Self,
                x: &handle![Rows],
                matrix: &handle![Matrix],
                bias: Option<&handle![Vector]>
            ) -> handle![Rows] {
                self.linears(x, &[(matrix, bias)]).pop().expect("one output for each matrix")
            };

            /// Like `linears`, plus the low-rank `terms`, which read `x` as f32. Rows without a term are bit-identical
            /// to `linears`. The default computes the terms on the host.
            fn adapted_linears(
                self: &mut Self,
                x: &handle![Rows],
                matrices: &[(&handle![Matrix], Option<&handle![Vector]>)],
                terms: &[Term<'_>]
            ) -> Vec<handle![Rows]> {
                let outputs = self.linears(x, matrices);
                let x = self.download(x.clone());
                let adapt = |(matrix, output): (usize, handle![Rows])| {
                    let width = output.dims()[1];
                    let mut values = self.download(output);
                    terms.iter().filter(|term| term.matrix == matrix).for_each(|term| term.add_to(&x, &mut values));
                    self.upload(values, width)
                };
                outputs.into_iter().enumerate().map(adapt).collect()
            };

            /// RMS norm over chunks of `weight`'s length, which is a row or a head: `x [n, d] -> [n, d]`.
            fn rms_norm(self: &mut Self, x: &handle![Rows], weight: &handle![Vector], eps: f32) -> handle![Rows];

            /// `a + b`, and its norm.
            fn add_norm(
                self: &mut Self,
                a: &handle![Rows],
                b: handle![Rows],
                weight: &handle![Vector],
                eps: f32
            ) -> [handle![Rows]; 2];

            /// Applies `rotary` to the queries `[n, heads * head_dim]`, keys and values `[n, kv_heads * head_dim]` of
            /// `spans`. Stores the keys and values, and returns the queries. If there are fewer angles than pairs in a
            /// head, only its first `2 * half` values are rotated.
            fn append(
                self: &mut Self,
                cache: &mut handle![Cache],
                layer: usize,
                spans: &[Span<'_>],
                qkv: [handle![Rows]; 3],
                rotary: Rotary<'_, handle![Vector]>
            ) -> handle![Rows];

            /// Causal attention of `q [n, heads * head_dim]`, the rows of `spans`. Each row attends to its own
            /// session's cached positions up to its own, or to the last `window` of them.
            fn attention(
                self: &mut Self,
                q: handle![Rows],
                cache: &handle![Cache],
                layer: usize,
                window: Option<usize>,
                spans: &[Span<'_>]
            ) -> handle![Rows];

            /// Runs each expert on its rows of `x [n, d]`. Returns `[sum of rows, d]`, ordered by `work` and then by
            /// row. There must be at least one row in total, and all must be within `x`.
            fn experts(self: &mut Self, x: &handle![Rows], work: &[handle![Work]]) -> handle![Rows];

            /// Whether the device implements the operations from `head_linear` to `delta_net`, partial rotation in
            /// `append`, and per-head `rms_norm`. If not, layers that need any of these are refused at load.
            fn has_extended_operations(self: &Self) -> bool {
                false
            };

            /// Keeps the values `first..first + count` of each chunk of `run` values: `x [n, runs * run] -> [n, runs *
            /// count]`.
            fn columns(self: &mut Self, x: &handle![Rows], run: usize, first: usize, count: usize) -> handle![Rows] {
                let values = self.download(x.clone());
                let kept: Vec<_> = values.chunks_exact(run).map(|run| &run[first..first + count]).collect();
                self.upload(kept.concat(), x.dims()[1] / run * count)
            };

            /// Applies `function` to each value.
            fn elementwise(self: &mut Self, x: handle![Rows], function: Elementwise) -> handle![Rows] {
                let width = x.dims()[1];
                let mut values = self.download(x);
                function.apply(&mut values);
                self.upload(values, width)
            };

            /// `x * sigmoid(gate)`, for tensors of one shape.
            fn sigmoid_gate(self: &mut Self, x: handle![Rows], gate: &handle![Rows]) -> handle![Rows] {
                let width = x.dims()[1];
                let mut values = self.download(x);
                for (x, gate) in values.iter_mut().zip(self.download(gate.clone())) {
                    *x *= $crate::math::sigmoid(gate);
                }
                self.upload(values, width)
            };

            /// `x * gelu_tanh(gate)`, for tensors of one shape.
            fn gelu_gate(self: &mut Self, x: handle![Rows], gate: &handle![Rows]) -> handle![Rows] {
                let width = x.dims()[1];
                let mut values = self.download(x);
                for (x, gate) in values.iter_mut().zip(self.download(gate.clone())) {
                    *x *= $crate::math::gelu_tanh(gate);
                }
                self.upload(values, width)
            };

            /// One matmul per head: `x [n, heads * in] -> [n, heads * out]`. `matrix [heads * out, in]` stacks the
            /// heads' matrices and must not be sliced.
            fn head_linear(self: &mut Self, _x: &handle![Rows], _matrix: &handle![Matrix], _heads: usize) -> handle![Rows] {
                $crate::operations::unsupported("head_linear")
            };

            /// Like `attention`, with the options in `Attend`. Over a latent cache the result is `[n, heads * latent]`.
            fn attend(
                self: &mut Self,
                _q: handle![Rows],
                _cache: &handle![Cache],
                _layer: usize,
                _spans: &[Span<'_>],
                _how: Attend<'_, handle![Vector]>
            ) -> handle![Rows] {
                $crate::operations::unsupported("attend")
            };

            /// `append`, `attend` with its queries, and then `sigmoid_gate` if there is a `gate`.
            #[allow(clippy::too_many_arguments)]
            fn append_and_attend(
                self: &mut Self,
                cache: &mut handle![Cache],
                layer: usize,
                spans: &[Span<'_>],
                qkv: [handle![Rows]; 3],
                rotary: Rotary<'_, handle![Vector]>,
                how: Attend<'_, handle![Vector]>,
                gate: Option<&handle![Rows]>
            ) -> handle![Rows] {
                let q = self.append(cache, layer, spans, qkv, rotary);
                let mixed = self.attend(q, cache, layer, spans, how);
                match gate {
                    Some(gate) => self.sigmoid_gate(mixed, gate),
                    None => mixed,
                }
            };

            /// An empty cache that stores keys only, and so takes half the memory of `cache`. It has one key head,
            /// whose `head_dim` values are the latent vector followed by the rotary key.
            fn latent_cache(self: &Self, _shape: CacheShape) -> handle![Cache] {
                $crate::operations::unsupported("latent_cache")
            };

            /// Takes the absorbed queries `[n, heads * rank]`, the rotary queries `[n, heads * rope]` and the
            /// compressed rows `[n, rank + rope]` of `spans`. Stores each row with its first `rank` values normed and
            /// the rest rotated. Returns `[n, heads * (rank + rope)]`: for each head the absorbed query, then the
            /// rotated one.
            #[allow(clippy::too_many_arguments)]
            fn append_latent(
                self: &mut Self,
                _cache: &mut handle![Cache],
                _layer: usize,
                _spans: &[Span<'_>],
                _rows: [handle![Rows]; 3],
                _norm: &handle![Vector],
                _eps: f32,
                _angles: &Angles
            ) -> handle![Rows] {
                $crate::operations::unsupported("append_latent")
            };

            /// Allocates a pool of recurrent state at its full size. A slot is undefined until it is written.
            fn state_cache(self: &Self, _shape: StateShape) -> handle![Cache] {
                $crate::operations::unsupported("state_cache")
            };

            /// Gated DeltaNet between its input and output projections: convolution, delta rule and gated norm. Takes
            /// the projections `qkv [n, channels]`, `z [n, value_heads * value_dim]`, `b` and `a [n, value_heads]` of
            /// the rows of `spans`. The result has the shape of `z`, and is bit-identical however a sequence is split
            /// into spans. Other recurrences are variants of [`Rule`](crate::recurrent::Rule).
            fn delta_net(
                self: &mut Self,
                _cache: &mut handle![Cache],
                _layer: usize,
                _spans: &[StateSpan],
                _rows: [handle![Rows]; 4],
                _weights: DeltaNet<'_, handle![Vector]>
            ) -> handle![Rows] {
                $crate::operations::unsupported("delta_net")
            };

            /// Whether the device implements `export_pages` and `import_pages`.
            fn can_export_pages(self: &Self) -> bool {
                false
            };

            /// The stored bytes of `pages` in one layer, page after page; waits for the device. A page takes
            /// `KvPrecision::row_bytes` for each head of each key and value. In a pool of recurrent state, `pages` are
            /// slots, which take four bytes per value. The layout within a page depends on the kernel class.
            fn export_pages(self: &Self, _cache: &handle![Cache], _layer: usize, _pages: &[u32]) -> Vec<u8> {
                $crate::operations::unsupported("export_pages")
            };

            /// Overwrites `pages` with `bytes` from `export_pages`, bit for bit. Zero bytes give zero values.
            fn import_pages(
                self: &Self,
                _cache: &mut handle![Cache],
                _layer: usize,
                _pages: &[u32],
                _bytes: &[u8]
            ) -> () {
                $crate::operations::unsupported("import_pages")
            };

            /// Whether the device implements the operations from `group_norm` on, DeltaNet's sigmoid gate and other
            /// rules, ungated experts, and attention without rotation. If not, layers that need any of these are
            /// refused at load.
            fn has_stream_operations(self: &Self) -> bool {
                false
            };

            /// RMS norm of each chunk of `run` values, with a weight for every column of `x`.
            fn group_norm(
                self: &mut Self,
                _x: &handle![Rows],
                _weight: &handle![Vector],
                _run: usize,
                _eps: f32
            ) -> handle![Rows] {
                $crate::operations::unsupported("group_norm")
            };

            /// Concatenates the rows of three tensors: `[n, a]`, `[n, b]` and `[n, c]` give `[n, a + b + c]`.
            fn join_columns(self: &mut Self, parts: [handle![Rows]; 3]) -> handle![Rows] {
                let n = parts[0].dims()[0];
                // Each part's width and values.
                let parts = parts.map(|part| (part.dims()[1], self.download(part)));
                let runs = (0..n).flat_map(|row| parts.iter().map(move |(width, all)| &all[row * width..][..*width]));
                self.upload(runs.collect::<Vec<_>>().concat(), parts.iter().map(|(width, _)| width).sum())
            };

            /// Layer norm of each row of `x`.
            fn layer_norm(
                self: &mut Self,
                _x: &handle![Rows],
                _weight: &handle![Vector],
                _bias: &handle![Vector],
                _eps: f32
            ) -> handle![Rows] {
                $crate::operations::unsupported("layer_norm")
            };

            /// Norms and rotates the heads of `x [n, heads * head_dim]`.
            fn rotate(self: &mut Self, _x: handle![Rows], _how: Rotation<'_, handle![Vector]>) -> handle![Rows] {
                $crate::operations::unsupported("rotate")
            };

            /// Stores each row of `x`, concatenated with the same row of `rest`, in a latent cache. No span may be
            /// empty.
            fn store_rows(
                self: &mut Self,
                _cache: &mut handle![Cache],
                _layer: usize,
                _spans: &[Span<'_>],
                _x: &handle![Rows],
                _rest: Option<&handle![Rows]>
            ) -> () {
                $crate::operations::unsupported("store_rows")
            };

            /// Pools each group whose last position is in `spans` into one row, reading from a latent cache. There must
            /// be at least one such group.
            fn pool_groups(
                self: &mut Self,
                _cache: &handle![Cache],
                _layer: usize,
                _spans: &[Span<'_>],
                _how: Pooling<'_, handle![Vector]>
            ) -> handle![Rows] {
                $crate::operations::unsupported("pool_groups")
            };

            /// The top `count` visible groups of each row, `[n, count]`, as ascending f32 indices padded with -1.
            /// `cache` has a key for each group, whose score is `sum_h weights[h] * max(q[h] . key, 0)` for `q [n,
            /// heads * head_dim]` and `weights [n, heads]`, which default to 1. Ties go to the earlier group.
            #[allow(clippy::too_many_arguments)]
            fn top_groups(
                self: &mut Self,
                _q: &handle![Rows],
                _weights: Option<&handle![Rows]>,
                _cache: &handle![Cache],
                _layer: usize,
                _spans: &[Span<'_>],
                _ratio: usize,
                _count: usize
            ) -> handle![Rows] {
                $crate::operations::unsupported("top_groups")
            };

            /// Like `attend`, with one softmax over the stored rows that `groups` selects.
            fn attend_groups(
                self: &mut Self,
                _q: handle![Rows],
                _cache: &handle![Cache],
                _layer: usize,
                _spans: &[Span<'_>],
                _how: Attend<'_, handle![Vector]>,
                _groups: Groups<'_, handle![Rows], handle![Cache]>
            ) -> handle![Rows] {
                $crate::operations::unsupported("attend_groups")
            };

            /// The gates of mixed streams, in the shape of `logits`: `[n, streams]` or `[n, streams * (streams + 2)]`.
            fn stream_gates(
                self: &mut Self,
                _logits: handle![Rows],
                _how: StreamGates<'_, handle![Vector]>
            ) -> handle![Rows] {
                $crate::operations::unsupported("stream_gates")
            };

            /// Mixes the streams into a block's input: `x [n, streams * d] -> [n, d]`.
            fn read_streams(
                self: &mut Self,
                _x: &handle![Rows],
                _gates: &handle![Rows],
                _streams: Streams
            ) -> handle![Rows] {
                $crate::operations::unsupported("read_streams")
            };

            /// Writes a block's output `y [n, d]` into the streams `x [n, streams * d]`, and returns the new streams.
            fn write_streams(
                self: &mut Self,
                _x: &handle![Rows],
                _y: &handle![Rows],
                _gates: &handle![Rows],
                _streams: Streams
            ) -> handle![Rows] {
                $crate::operations::unsupported("write_streams")
            };

            /// `sigmoid(sign(t) * sqrt(|t|)) * value [n, d]` for each stream of `keys` and `queries [n, streams * d]`,
            /// where `t = key . query / sqrt(d)`. `|t|` is clamped to at least `NGRAM_SCORE_MIN`.
            fn ngram_gate(
                self: &mut Self,
                _keys: &handle![Rows],
                _queries: &handle![Rows],
                _value: &handle![Rows]
            ) -> handle![Rows] {
                $crate::operations::unsupported("ngram_gate")
            };

            /// `a + (b + silu(c))`, where `c` is the depthwise convolution of the rows in a latent cache with `weights
            /// [taps, width]`. Taps are `dilation` positions apart, and the last one reads the row's own position.
            #[allow(clippy::too_many_arguments)]
            fn add_convolution(
                self: &mut Self,
                _a: &handle![Rows],
                _b: &handle![Rows],
                _cache: &handle![Cache],
                _layer: usize,
                _spans: &[Span<'_>],
                _weights: &handle![Vector],
                _dilation: usize
            ) -> handle![Rows] {
                $crate::operations::unsupported("add_convolution")
            };
        }
    };
}

/// Expands to a trait method, with or without a default.
macro_rules! method {
    ([$($signature:tt)*]) => { $($signature)*; };
    ([$($signature:tt)*] $body:block) => { $($signature)* $body };
}

/// The methods of `Kernels`.
macro_rules! typed_methods {
    ($($(#[$doc:meta])* fn $name:ident($this:ident: $receiver:ty $(, $arg:ident: $type:ty)*) -> $output:ty $($body:block)?;)*) => {
        $(method! {
            [$(#[$doc])* fn $name($this: $receiver $(, $arg: $type)*) -> $output where Self: Sized] $($body)?
        })*
    };
}

/// The methods of `DynKernels`.
macro_rules! erased_methods {
    ($($(#[$doc:meta])* fn $name:ident($this:ident: $receiver:ty $(, $arg:ident: $type:ty)*) -> $output:ty $($body:block)?;)*) => {
        $(method! { [$(#[$doc])* fn $name($this: $receiver $(, $arg: $type)*) -> $output] $($body)? })*
    };
}

/// The implementation of `DynKernels` for the kernels `K`.
macro_rules! forwarding_methods {
    ($($(#[$doc:meta])* fn $name:ident($this:ident: $receiver:ty $(, $arg:ident: $type:ty)*) -> $output:ty $($body:block)?;)*) => {
        $(fn $name($this: $receiver $(, $arg: $type)*) -> $output {
            let tag = Kernels::tag($this);
            $(tag.check(&$arg);)*
            Output::<K>::erase(Kernels::$name($this $(, Argument::<K>::typed($arg).pass())*), tag)
        })*
    };
}

/// Maps a handle name to the device's own type.
macro_rules! typed_handle {
    (Rows) => { Rows<Self> };
    (Work) => { ExpertWork<'_, Self::Matrix> };
    ($other:ident) => { Self::$other };
}

/// Maps a handle name to its type-erased form.
macro_rules! erased_handle {
    (Rows) => { DeviceRows };
    (Work) => { DeviceWork<'_> };
    (Matrix) => { DeviceMatrix };
    (Vector) => { DeviceVector };
    (Cache) => { DeviceCache };
}

pub(crate) use {erased_handle, erased_methods, forwarding_methods, method, operations, typed_handle, typed_methods};
