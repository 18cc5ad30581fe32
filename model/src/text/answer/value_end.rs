//! Finds the end of a value that is written as raw text between tags.
//!
//! Such a value has no escapes. It may contain the format's own tags, and the model may forget its closing tag. Nearly
//! always, the first closing tag that another argument or the end of the call follows is the end, and is taken at once.
//! Any other possible end is in doubt until the reply is over. The reading with the fewest unmatched tags then wins.

use super::tags::{Syntax, TAG_STARTS, Tag};
use super::{Ending, NoCall, is_name};

/// The call that a value belongs to.
pub(super) struct Surroundings<'a> {
    pub syntax: Syntax,
    /// Whether the call's tags begin new lines.
    pub has_newlines: bool,
    /// Whether the tool may have an argument with this key that the call has not given yet.
    pub lacks: &'a dyn Fn(&str) -> bool,
    pub ending: Ending,
    /// Whether text after a call makes it a draft, so that there is no need to wait for a later end.
    pub is_draft: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Extent {
    /// The value has at least this length.
    AtLeast(usize),
    /// Its closing tag follows this length.
    Closed(usize),
    /// Its closing tag is missing, and the call's next tag follows this length.
    Unclosed(usize),
}

/// The progress of the search in one value.
#[derive(Debug, Clone, Default)]
pub(super) struct Search {
    /// The length of the text that is certain to be in the value.
    length: usize,
    /// The tags in that text.
    balance: Balance,
    /// The offset after the last tag in it, if that tag begins a call.
    call_start: Option<usize>,
    /// Whether that text ends inside the arguments of a quoted call.
    is_in_example: bool,
}

/// The evidence that a tag ends the value.
#[derive(Clone, Copy, PartialEq)]
enum Evidence {
    None,
    /// It is a closing tag, and the call goes on or ends as usual.
    Usual,
    /// It is a closing tag, but the call ends in an unusual way or text follows it.
    Unusual,
    /// It is the call's next tag, provided that the closing tag is missing.
    Slip,
}

/// The numbers of unmatched tags in a text, for calls and for values.
#[derive(Debug, Clone, Copy, Default)]
struct Balance {
    closing: [usize; 2],
    opening: [usize; 2],
}

impl Balance {
    fn of(tag: Tag<'_>) -> Self {
        let mut balance = Self::default();
        match tag {
            Tag::Call(_) => balance.opening[0] = 1,
            Tag::CallEnd => balance.closing[0] = 1,
            Tag::Open { .. } => balance.opening[1] = 1,
            Tag::Close => balance.closing[1] = 1,
            Tag::Block | Tag::BlockEnd => {}
        }
        balance
    }

    /// The balance of this text followed by another.
    fn then(mut self, next: Self) -> Self {
        for kind in 0..2 {
            let matched = self.opening[kind].min(next.closing[kind]);
            self.closing[kind] += next.closing[kind] - matched;
            self.opening[kind] = self.opening[kind] - matched + next.opening[kind];
        }
        self
    }

    fn unmatched(self) -> usize {
        self.closing.iter().chain(&self.opening).sum()
    }
}

/// A tag, with the offsets of its start and its end.
#[derive(Clone, Copy)]
struct Placed<'a> {
    tag: Tag<'a>,
    start: usize,
    end: usize,
}

impl Search {
    /// Searches on in `text`, which begins with the value and extends the text of the last search.
    pub fn advance(&mut self, text: &str, call: &Surroundings<'_>) -> Extent {
        loop {
            let placed = match call.next_tag(text, self.length) {
                Ok(placed) => placed,
                Err(length) => {
                    self.length = length;
                    return Extent::AtLeast(length);
                }
            };
            self.length = placed.start;
            // A tag that contains a control token is never part of a value.
            if call.syntax == Syntax::Dsml {
                return placed.extent();
            }
            let follows_name = self.call_start.map(|start| text[start..placed.start].trim());
            if matches!(placed.tag, Tag::Open { .. }) && follows_name.is_some_and(|gap| gap.is_empty() || is_name(gap))
            {
                self.is_in_example = true;
            }
            match call.evidence(text, placed) {
                Err(_) => return Extent::AtLeast(self.length),
                Ok(Evidence::None) => {}
                Ok(Evidence::Usual) if self.balance.opening == [0; 2] => return placed.extent(),
                Ok(_) if self.is_in_example && call.text_follows_a_call(text, placed.start) => {}
                Ok(_) if call.ending == Ending::NotYet => return Extent::AtLeast(self.length),
                Ok(_) => return self.best_end(text, call).unwrap_or(Extent::AtLeast(self.length)),
            }
            self.length = placed.end;
            self.balance = self.balance.then(Balance::of(placed.tag));
            self.call_start = matches!(placed.tag, Tag::Call(_)).then_some(placed.end);
            self.is_in_example &= placed.tag != Tag::CallEnd;
        }
    }

    /// The earliest end that leaves the fewest tags unmatched, in the value and in the rest of the reply. `None` if the
    /// reply may have been cut off before the real end.
    fn best_end(&self, text: &str, call: &Surroundings<'_>) -> Option<Extent> {
        let tags: Vec<_> = call.tags(text, self.length).collect();
        let mut from_tag = vec![Balance::default(); tags.len() + 1];
        for (index, placed) in tags.iter().enumerate().rev() {
            from_tag[index] = Balance::of(placed.tag).then(from_tag[index + 1]);
        }
        let open_call = Balance::of(Tag::Call(""));
        let mut in_value = self.balance;
        let mut readings = Vec::new();
        for (index, placed) in tags.iter().enumerate() {
            let unmatched_after = match call.evidence(text, *placed) {
                Ok(Evidence::Usual | Evidence::Unusual) => Some(open_call.then(from_tag[index + 1]).unmatched()),
                Ok(Evidence::Slip) if !repeats_key(&tags[index..]) => {
                    Some(1 + open_call.then(from_tag[index]).unmatched())
                }
                _ => None,
            };
            readings.extend(unmatched_after.map(|after| (in_value.unmatched() + after, after, placed.extent())));
            in_value = in_value.then(Balance::of(placed.tag));
        }
        let (unmatched, unmatched_after, extent) = readings.into_iter().min_by_key(|(unmatched, ..)| *unmatched)?;
        let is_whole = unmatched == 0 || (unmatched_after == 0 && !self.is_in_example);
        (is_whole || call.ending == Ending::Natural).then_some(extent)
    }
}

/// Whether the first of `tags` opens a value whose key comes again in the same call.
fn repeats_key(tags: &[Placed<'_>]) -> bool {
    let [first @ Placed { tag: Tag::Open { .. }, .. }, later @ ..] = tags else { return false };
    later.iter().take_while(|placed| placed.tag != Tag::CallEnd).any(|placed| placed.tag == first.tag)
}

impl Placed<'_> {
    /// The extent of a value that this tag ends.
    fn extent(self) -> Extent {
        if self.tag == Tag::Close { Extent::Closed(self.start) } else { Extent::Unclosed(self.start) }
    }
}

/// The kind of input after the closing tags of a call.
#[derive(Clone, Copy, PartialEq)]
enum Sequel {
    /// Another call, or the end of the reply.
    NoText,
    Text,
    /// The closing tag of a value, so the call has not ended.
    Close,
}

impl Surroundings<'_> {
    /// The first tag from offset `from` on, or else the length of the text in which none can begin.
    fn next_tag<'a>(&self, text: &'a str, from: usize) -> Result<Placed<'a>, usize> {
        for (offset, _) in text[from..].match_indices(TAG_STARTS) {
            let start = from + offset;
            match self.syntax.tag(&text[start..]) {
                Ok((tag, rest)) => return Ok(Placed { tag, start, end: text.len() - rest.len() }),
                Err(NoCall::Yet) if self.ending == Ending::NotYet => return Err(start),
                Err(_) => {}
            }
        }
        Err(text.len())
    }

    fn tags<'a>(&self, text: &'a str, from: usize) -> impl Iterator<Item = Placed<'a>> {
        std::iter::successors(self.next_tag(text, from).ok(), move |last| self.next_tag(text, last.end).ok())
    }

    fn evidence(&self, text: &str, placed: Placed<'_>) -> Result<Evidence, NoCall> {
        let after = &text[placed.end..];
        let is_in_place = !self.has_newlines || text[..placed.start].ends_with('\n');
        Ok(match placed.tag {
            Tag::Close => self.evidence_of_close(after)?,
            Tag::Open { key, .. } if is_in_place && (self.lacks)(key) => {
                let needs_newline = self.has_newlines && self.syntax == Syntax::Qwen;
                if needs_newline && after.is_empty() && self.ending == Ending::NotYet {
                    return Err(NoCall::Yet);
                }
                if !needs_newline || after.starts_with('\n') { Evidence::Slip } else { Evidence::None }
            }
            Tag::CallEnd if is_in_place => {
                let ends_block = matches!(self.syntax.tag(after), Ok((Tag::BlockEnd, _)));
                match self.sequel(after)? {
                    Sequel::NoText => Evidence::Slip,
                    Sequel::Text if ends_block => Evidence::Slip,
                    Sequel::Text | Sequel::Close => Evidence::None,
                }
            }
            _ => Evidence::None,
        })
    }

    fn evidence_of_close(&self, after: &str) -> Result<Evidence, NoCall> {
        Ok(match self.syntax.tag_between_values(after) {
            Ok((Tag::Open { .. }, _)) => Evidence::Usual,
            Ok((Tag::CallEnd | Tag::BlockEnd, rest)) => match self.sequel(rest)? {
                Sequel::NoText => Evidence::Usual,
                Sequel::Text if self.is_draft => Evidence::Usual,
                Sequel::Text => Evidence::Unusual,
                Sequel::Close => Evidence::None,
            },
            Ok((Tag::Call(_) | Tag::Block, _)) => Evidence::Unusual,
            Err(NoCall::Yet) if self.ending == Ending::NotYet => return Err(NoCall::Yet),
            Err(NoCall::Yet) if after.trim().is_empty() => Evidence::Unusual,
            Ok((Tag::Close, _)) | Err(_) => Evidence::None,
        })
    }

    /// Classifies the input after any further closing tags of a call and its block.
    fn sequel(&self, mut text: &str) -> Result<Sequel, NoCall> {
        loop {
            match self.syntax.tag(text) {
                Ok((Tag::CallEnd | Tag::BlockEnd, rest)) => text = rest,
                Ok((Tag::Call(_) | Tag::Block, _)) => return Ok(Sequel::NoText),
                Ok((Tag::Close, _)) => return Ok(Sequel::Close),
                Ok((Tag::Open { .. }, _)) | Err(NoCall::Never) => return Ok(Sequel::Text),
                Err(NoCall::Yet) if self.ending == Ending::NotYet => return Err(NoCall::Yet),
                Err(NoCall::Yet) => return Ok(Sequel::NoText),
            }
        }
    }

    /// Whether text follows the first call that ends after offset `from`, as it does an example in a document.
    fn text_follows_a_call(&self, text: &str, from: usize) -> bool {
        let call_end = self.tags(text, from).find(|placed| placed.tag == Tag::CallEnd);
        call_end.is_some_and(|placed| self.sequel(&text[placed.end..]) == Ok(Sequel::Text))
    }
}
