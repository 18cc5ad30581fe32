//! Parses a reply's Markdown for the dashboard's chat. Pure.
//!
//! The result is a tree of a few known elements, never HTML. Raw HTML stays text, images become links so that a reply
//! cannot make the browser load anything, and a link keeps its target only if that is a web or mail address.

use pulldown_cmark::{Alignment, Event, Options, Parser, Tag};
use serde::Serialize;

/// Maximum nesting depth. Deeper elements are flattened to their text.
const DEPTH_MAX: usize = 32;
const SCHEMES: [&str; 3] = ["http:", "https:", "mailto:"];

#[derive(Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub(super) enum Node {
    Text(String),
    Element(Element),
}

#[derive(Debug, Default, PartialEq, Serialize)]
pub(super) struct Element {
    tag: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    href: Option<String>,
    /// The first number of an ordered list.
    #[serde(skip_serializing_if = "Option::is_none")]
    start: Option<u64>,
    /// The alignment of a table cell.
    #[serde(skip_serializing_if = "Option::is_none")]
    align: Option<&'static str>,
    children: Vec<Node>,
}

impl Element {
    fn new(tag: &'static str) -> Self {
        Self { tag, ..Self::default() }
    }

    fn push_text(&mut self, text: &str) {
        match self.children.last_mut() {
            Some(Node::Text(last)) => last.push_str(text),
            _ => self.children.push(Node::Text(text.to_owned())),
        }
    }
}

/// The open table.
#[derive(Default)]
struct Table {
    alignments: Vec<Alignment>,
    is_in_head: bool,
    column: usize,
}

/// CommonMark with GitHub's tables, strikethrough and task lists.
pub(super) fn parse(text: &str) -> Vec<Node> {
    let options = Options::ENABLE_TABLES | Options::ENABLE_STRIKETHROUGH | Options::ENABLE_TASKLISTS;
    let mut current = Element::default();
    let mut parents = Vec::new();
    let mut table = Table::default();
    // The number of open elements beyond `DEPTH_MAX`.
    let mut too_deep = 0_usize;
    for event in Parser::new_ext(text, options) {
        match event {
            Event::Start(_) if parents.len() == DEPTH_MAX => too_deep += 1,
            Event::Start(tag) => parents.push(std::mem::replace(&mut current, element(tag, &mut table))),
            Event::End(_) if too_deep > 0 => too_deep -= 1,
            Event::End(_) => {
                let closed = std::mem::replace(&mut current, parents.pop().unwrap_or_default());
                current.children.push(Node::Element(closed));
            }
            Event::Text(text) | Event::Html(text) | Event::InlineHtml(text) => current.push_text(&text),
            Event::Code(code) => {
                let children = vec![Node::Text(code.into_string())];
                current.children.push(Node::Element(Element { children, ..Element::new("code") }));
            }
            // Models use line breaks deliberately, as in verse and addresses.
            Event::SoftBreak | Event::HardBreak => current.push_text("\n"),
            Event::Rule => current.children.push(Node::Element(Element::new("hr"))),
            Event::TaskListMarker(is_done) => current.push_text(if is_done { "☑ " } else { "☐ " }),
            Event::InlineMath(_) | Event::DisplayMath(_) | Event::FootnoteReference(_) => {}
        }
    }
    current.children
}

fn element(tag: Tag<'_>, table: &mut Table) -> Element {
    match tag {
        Tag::Paragraph | Tag::HtmlBlock => Element::new("p"),
        // The page's own headings are h1 and h2.
        Tag::Heading { level, .. } => Element::new(["h3", "h4", "h5", "h6"][(level as usize - 1).min(3)]),
        Tag::BlockQuote(_) => Element::new("blockquote"),
        Tag::CodeBlock(_) => Element::new("pre"),
        Tag::List(None) => Element::new("ul"),
        Tag::List(start) => Element { start, ..Element::new("ol") },
        Tag::Item => Element::new("li"),
        Tag::Emphasis => Element::new("em"),
        Tag::Strong => Element::new("strong"),
        Tag::Strikethrough => Element::new("del"),
        Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. } if is_safe(&dest_url) => {
            Element { href: Some(dest_url.into_string()), ..Element::new("a") }
        }
        Tag::Table(alignments) => {
            table.alignments = alignments;
            Element::new("table")
        }
        Tag::TableHead | Tag::TableRow => {
            table.is_in_head = tag == Tag::TableHead;
            table.column = 0;
            Element::new("tr")
        }
        Tag::TableCell => {
            let align = match table.alignments.get(table.column) {
                Some(Alignment::Center) => Some("center"),
                Some(Alignment::Right) => Some("right"),
                _ => None,
            };
            table.column += 1;
            Element { align, ..Element::new(if table.is_in_head { "th" } else { "td" }) }
        }
        _ => Element::new("span"),
    }
}

fn is_safe(url: &str) -> bool {
    SCHEMES.iter().any(|scheme| url.get(..scheme.len()).is_some_and(|start| start.eq_ignore_ascii_case(scheme)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `tag[attribute](children)`, with text as it is.
    fn show(nodes: &[Node]) -> String {
        let each = nodes.iter().map(|node| match node {
            Node::Text(text) => text.clone(),
            Node::Element(Element { tag, href, start, align, children }) => {
                let attribute = href.clone().or(start.map(|start| start.to_string())).or(align.map(Into::into));
                format!("{tag}{}({})", attribute.map(|value| format!("[{value}]")).unwrap_or_default(), show(children))
            }
        });
        each.collect()
    }

    #[test]
    fn common_markdown_becomes_elements() {
        for (text, tree) in [
            ("# A *b* **c** ~~d~~", "h3(A em(b) strong(c) del(d))"),
            ("###### one\ntwo\nthree", "h6(one)p(two\nthree)"),
            ("3. a\n   - [x] `b`\n4. c", "ol[3](li(aul(li(☑ code(b))))li(c))"),
            ("> q\n\n---\n```rust\nlet a = *b*;", "blockquote(p(q))hr()pre(let a = *b*;)"),
            ("|a|b|\n|-|-:|\n|1|2|", "table(tr(th(a)th[right](b))tr(td(1)td[right](2)))"),
            ("snake_case_name and 2 * 3 * 4", "p(snake_case_name and 2 * 3 * 4)"),
        ] {
            assert_eq!(show(&parse(text)), tree);
        }
    }

    #[test]
    fn html_stays_text_and_only_web_and_mail_links_keep_their_target() {
        for (text, tree) in [
            ("<script>alert(1)</script>", "p(<script>alert(1)</script>)"),
            ("a <img src=x onerror=y> Vec<T>", "p(a <img src=x onerror=y> Vec<T>)"),
            (
                "[a](javascript:x) [b](JaVa&#115;cript:x) [c](data:,x) [d](/metrics)",
                "p(span(a) span(b) span(c) span(d))",
            ),
            ("![a](https://example.org/a) [b](MAILTO:b)", "p(a[https://example.org/a](a) a[MAILTO:b](b))"),
        ] {
            assert_eq!(show(&parse(text)), tree);
        }
    }

    #[test]
    fn deep_nesting_is_flattened_and_keeps_its_text() {
        let tree = show(&parse(&format!("{} deep\n\nafter", ">".repeat(10_000))));
        assert_eq!(tree, format!("{}deep{}p(after)", "blockquote(".repeat(DEPTH_MAX), ")".repeat(DEPTH_MAX)));
    }
}
