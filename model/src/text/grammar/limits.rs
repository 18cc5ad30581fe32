//! llguidance's work limits for a grammar or schema, and the error messages when they are exceeded.

use llguidance::api::ParserLimits;

/// The limit on items per Earley row grows with the grammar's size, by at most this much. The time per row is quadratic
/// in its item count.
const MORE_ROW_ITEMS_MAX: usize = 6000;

const TOO_AMBIGUOUS: &str = "too many of its alternatives are open at the same point of the reply; use fewer alternatives or \
                             optional parts, and repetition instead of recursion";
const TOO_COMPLEX: &str =
    "it is too complex; use fewer alternatives, simpler patterns, or smaller bounds on lengths and repetitions";

/// Fragments of llguidance's limit errors, each with its explanation for users.
const CAUSES: [(&str, &str); 11] = [
    ("Current row has ", TOO_AMBIGUOUS),
    ("Too many items (limit", TOO_AMBIGUOUS),
    ("too big (limit for this grammar", TOO_COMPLEX),
    ("too many expressions constructed", TOO_COMPLEX),
    ("too many states: ", TOO_COMPLEX),
    ("fuel exhausted", TOO_COMPLEX),
    ("lexer precomputation failed", TOO_COMPLEX),
    ("schema too large", TOO_COMPLEX),
    ("lark grammar too deeply nested", "its groups are nested too deeply; move some into rules of their own"),
    ("grammar.symbols.len() <", "it needs more than 65,000 grammar symbols; send fewer tools, properties or rules"),
    // The rest of such a message is a backtrace.
    ("panic: ", "its compiler has failed"),
];

/// The parser limits for a grammar or schema of `bytes` bytes. They grow with its size, since a list of alternatives
/// needs work in proportion to its length.
pub(super) fn for_form(bytes: usize, work_factor: usize) -> ParserLimits {
    let usual = ParserLimits::default();
    ParserLimits {
        max_items_in_row: usual.max_items_in_row * work_factor + (bytes / 2).min(MORE_ROW_ITEMS_MAX),
        step_max_items: usual.step_max_items * work_factor + bytes,
        initial_lexer_fuel: usual.initial_lexer_fuel + 32 * bytes as u64,
        step_lexer_fuel: usual.step_lexer_fuel + 16 * bytes as u64,
        verbose_errors: false,
        ..usual
    }
}

/// Explains an llguidance error to the user, if it is one of [`CAUSES`].
pub(super) fn explain(error: &str) -> Option<&'static str> {
    CAUSES.iter().find(|(part, _)| error.contains(part)).map(|(_, cause)| *cause)
}
