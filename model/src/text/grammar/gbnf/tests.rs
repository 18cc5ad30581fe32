//! GBNF grammars accept exactly their language.

use crate::text::grammar::Form;
use crate::text::grammar::tests::{admits, grammars};

/// Checks the grammar twice: as it is, and with a recursive rule added to force the character-by-character translation.
#[track_caller]
fn check(grammar: &str, inside: &[&str], outside: &[&str]) {
    let recursive = format!("root ::= inner | \"«\" root \"»\"\n{}", grammar.replace("root", "inner"));
    for grammar in [grammar, &recursive] {
        let constraint = grammars().constrain(&Form::Lark(grammar.into())).unwrap();
        inside.iter().for_each(|text| assert!(admits(&constraint, text), "{text:?} should match {grammar}"));
        outside.iter().for_each(|text| assert!(!admits(&constraint, text), "{text:?} should not match {grammar}"));
    }
}

#[test]
fn a_longer_match_never_hides_a_shorter_one() {
    check(r#"root ::= [a-z]+ "s""#, &["cats", "ss"], &["s", "cat"]);
    check(r#"root ::= ("a" | "ab") "bc""#, &["abc", "abbc"], &["ab", "ac"]);
    check("root ::= Word Word\nWord ::= [0-9]{1,2}", &["12", "123", "1234"], &["1", "12345"]);
    check(r#"root ::= .* "end""#, &["end", "an end\nend"], &["ends"]);
}

#[test]
fn layout_and_names() {
    let grammar = "# A list ::= of items.\r\n\r\nroot ::=\r\n  list-item ( # more\r\n \",\" list_item\r\n)* |\r\n \"#\"\r\n  | start\r\n\
        list-item ::= \"a\" # one\nlist_item ::= \"b\"\nstart ::= \"x\"\nstart ::= \"y\"";
    check(grammar, &["a", "a,b,b", "#", "y"], &["a,a", "x", ""]);
    let with_mark = grammars().constrain(&Form::Lark("\u{feff}root ::= \"a\"".into())).unwrap();
    assert!(admits(&with_mark, "a"));
}

#[test]
fn classes_and_escapes() {
    check(r#"root ::= "\x41\u00e9\U0001F600\t\"\\\x7f" [\[\]/^&~-]"#, &["Aé😀\t\"\\\x7f]", "Aé😀\t\"\\\x7f-"], &["A"]);
    check(r#"root ::= [^"\\\x00-\x1F]+"#, &["a é😀"], &["a\n", "\"", "\\"]);
    check(r"root ::= [ぁ-ゟ] [\x80-\uFFFF] [+--]", &["あé,"], &["aé,", "あ😀,", "あé."]);
}

#[test]
fn repetitions_and_empty_alternatives() {
    check(
        r#"root ::= "ab"{2} "c"{ 1, } "d"{0} "e"{0,2}"#,
        &["ababc", "ababccee"],
        &["abbc", "abab", "ababcd", "ababceee"],
    );
    check(r#"root ::= ("a" | ) ( | "b") "" "c"+?"#, &["", "a", "b", "abcc"], &["ba"]);
}

#[test]
fn recursion() {
    check(r#"root ::= ("(" root ")")*"#, &["", "(()())()"], &["(", "())"]);
    check(r#"root ::= root "+" [0-9] | [0-9]"#, &["1", "1+2+3"], &["1+", "+1"]);
    check("root ::= \"x\" ws \"y\"\nws ::= ([ \\n] ws)?", &["xy", "x \n y"], &["x", "x z"]);
    check("root ::= \"a\" odd | \"\"\nodd ::= \"b\" root", &["", "abab"], &["aba"]);
}

#[test]
fn tokens_by_name_and_id() {
    let grammar = "root ::= <|im_start|> !<[1]>* <[1]> \"a\"";
    check(grammar, &["<|im_start|>some text<|im_start|>a"], &["<|im_start|>text", "a", "<|im_start|>"]);
}

#[test]
fn errors_give_the_line_and_column() {
    for (grammar, expected) in [
        ("root ::= a\na ::= b", "GBNF line 2, column 7: the rule `b` is not defined"),
        ("\nroot ::= \"a", "GBNF line 2, column 10: this string is not closed"),
        ("root ::= [a", "GBNF line 1, column 10: this character class is not closed"),
        ("root ::= (\"a\"\nb ::= \"c\"", "GBNF line 1, column 10: this group is not closed"),
        ("root ::= \"é\" )", "GBNF line 1, column 14: expected the end of the line, found `)`"),
        ("root ::= [\\d]", "GBNF line 1, column 11: unknown escape `\\d`"),
        ("root ::= \"\\u12\"", "GBNF line 1, column 11: `\\u` needs 4 hexadecimal digits"),
        ("root ::= \"a\"{3,2}", "GBNF line 1, column 13: the maximum of this repetition is below its minimum"),
        ("root ::= \"a\"{99999999999}", "GBNF line 1, column 14: a count must be at most 1000000"),
        ("root ::= .?????????????????", "GBNF line 1, column 27: an item has more than 16 repetition operators"),
        ("root ::= <[4096]>", "GBNF line 1, column 12: a token id must be at most 4095"),
        ("root ::= <nothing>", "GBNF line 1, column 10: `<nothing>` is not a token of this model"),
        ("<root> ::= \"a\"", "GBNF line 1, column 1: expected the name of a rule, found `<`"),
        ("start ::= \"a\"", "a GBNF grammar needs a rule named `root`"),
    ] {
        assert_eq!(grammars().constrain(&Form::Lark(grammar.into())).err().unwrap().to_string(), expected);
    }
}

#[test]
fn a_grammar_of_too_many_parts_is_refused_before_it_is_compiled() {
    let form = Form::Lark(format!("root ::= {}", ".?".repeat(super::SYMBOLS_MAX)));
    let error = grammars().constrain(&form).err().unwrap().to_string();
    assert_eq!(error, "it has 32001 rules, choices and repetitions, and the limit is 32000");
}

#[test]
fn lark_that_quotes_the_operator_is_still_lark() {
    let constraint = grammars().constrain(&Form::Lark("# a ::= b\nstart: \"a ::= b\"".into())).unwrap();
    assert!(admits(&constraint, "a ::= b"));
}
