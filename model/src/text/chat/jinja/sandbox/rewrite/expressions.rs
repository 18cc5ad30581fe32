//! Prints expressions with guards. A filter can be appended to each, because operators are put in parentheses.

use minijinja::Value;
use minijinja::machinery::Span;
use minijinja::machinery::ast::{BinOp, BinOpKind, Call, CallArg, CompareOpKind, Expr, IfExpr, UnaryOpKind};

use super::Writer;
use crate::text::chat::jinja::filters::PERCENT;
use crate::text::chat::jinja::sandbox::guards::{APPLY, BUILT, ITEM, MADE, SEARCHED, SPREAD, WHOLE};
use crate::text::chat::jinja::sandbox::operators::{ADD, CONCATENATE, MULTIPLY};

impl Writer {
    pub(super) fn expression(&mut self, expression: &Expr) {
        match expression {
            Expr::Var(variable) => {
                self.move_to(variable.span());
                self.push(variable.id);
            }
            Expr::Const(constant) => {
                self.move_to(constant.span());
                self.constant(&constant.value);
            }
            Expr::GetAttr(attribute) => {
                self.receiver(&attribute.expr);
                self.push(&format!(".{}", attribute.name));
            }
            Expr::GetItem(item) => {
                self.receiver(&item.expr);
                self.push("[");
                self.key(&item.subscript_expr);
                self.push("]");
            }
            Expr::Slice(slice) => {
                self.receiver(&slice.expr);
                for (before, bound) in [("[", &slice.start), (":", &slice.stop), (":", &slice.step)] {
                    self.push(before);
                    bound.iter().for_each(|bound| self.expression(bound));
                }
                self.push(&format!("]|{MADE}"));
            }
            Expr::Call(call) => self.guarded_call(call),
            Expr::Filter(filter) => {
                // The first filter of a block has no input.
                if let Some(input) = &filter.expr {
                    self.expression(input);
                    self.push("|");
                }
                self.move_to(filter.span());
                self.push(&format!("{APPLY}("));
                self.string(filter.name);
                self.push(", ");
                self.arguments(&filter.args, None);
                self.push(")");
            }
            Expr::Test(test) => {
                self.push("(");
                self.expression(&test.expr);
                self.push(&format!(" is {}(", test.name));
                self.arguments(&test.args, None);
                self.push("))");
            }
            Expr::UnaryOp(operation) => {
                if matches!(operation.op, UnaryOpKind::Not) {
                    self.push("(not ");
                    self.expression(&operation.expr);
                } else {
                    self.push("(-");
                    self.receiver(&operation.expr);
                }
                self.push(")");
            }
            Expr::BinOp(operation) => self.binary(operation),
            Expr::Compare(chain) => {
                self.push("(");
                self.guarded(&chain.expr, WHOLE);
                for comparison in &chain.ops {
                    self.push(comparison_symbol(&comparison.op));
                    self.guarded(&comparison.expr, WHOLE);
                }
                self.push(")");
            }
            Expr::IfExpr(choice) => self.choice(choice),
            Expr::List(list) => self.sequence("[", &list.items, "]"),
            Expr::Tuple(tuple) => self.sequence("(", &tuple.items, ")"),
            Expr::Map(map) => {
                self.push("{");
                for (key, value) in map.keys.iter().zip(&map.values) {
                    self.key(key);
                    self.push(": ");
                    self.expression(value);
                    self.push(", ");
                }
                self.push(&format!("}}|{BUILT}"));
            }
        }
    }

    fn move_to(&mut self, span: Span) {
        while self.line < span.start_line {
            self.push("\n");
            self.line += 1;
        }
    }

    fn guarded(&mut self, expression: &Expr, guard: &str) {
        self.expression(expression);
        self.push(&format!("|{guard}"));
    }

    /// A number gets a guard too, because indexing a string takes time.
    fn key(&mut self, key: &Expr) {
        match key {
            Expr::Const(constant) if constant.value.as_str().is_some() => self.expression(key),
            _ => self.guarded(key, ITEM),
        }
    }

    /// Writes an expression that an attribute, a subscript or arguments can follow.
    fn receiver(&mut self, expression: &Expr) {
        let needs_parentheses = !matches!(expression, Expr::Var(_) | Expr::GetAttr(_) | Expr::GetItem(_));
        self.push(if needs_parentheses { "(" } else { "" });
        self.expression(expression);
        self.push(if needs_parentheses { ")" } else { "" });
    }

    fn constant(&mut self, value: &Value) {
        match (value.as_str(), f64::try_from(value.clone())) {
            (Some(text), _) => self.string(text),
            (None, Ok(float)) if value.is_number() && !value.is_integer() => {
                self.push(&if float.is_finite() { format!("{float:?}") } else { "1e999".into() });
            }
            _ => self.push(&value.to_string()),
        }
    }

    pub(super) fn string(&mut self, text: &str) {
        self.source.push('"');
        for character in text.chars() {
            match character {
                '"' | '\\' | '\n' | '\r' => self.source.extend(character.escape_default()),
                _ => self.source.push(character),
            }
        }
        self.source.push('"');
    }

    fn sequence(&mut self, open: &str, items: &[Expr], close: &str) {
        self.push(open);
        for item in items {
            self.expression(item);
            self.push(", ");
        }
        self.push(&format!("{close}|{BUILT}"));
    }

    pub(super) fn guarded_call(&mut self, call: &Call) {
        self.call(call);
        self.push(&format!("|{MADE}"));
    }

    /// Functions and methods weigh their arguments themselves, except for `loop.changed`, which is `minijinja`'s.
    pub(super) fn call(&mut self, call: &Call) {
        let is_changed = matches!(&call.expr, Expr::GetAttr(method) if method.name == "changed");
        self.receiver(&call.expr);
        self.push("(");
        self.arguments(&call.args, is_changed.then_some(ITEM));
        self.push(")");
    }

    fn arguments(&mut self, arguments: &[CallArg], guard: Option<&str>) {
        for argument in arguments {
            let (prefix, value, guard) = match argument {
                CallArg::Pos(value) => (String::new(), value, guard),
                CallArg::Kwarg(name, value) => (format!("{name}="), value, guard),
                CallArg::PosSplat(values) => ("*".into(), values, Some(SPREAD)),
                CallArg::KwargSplat(values) => ("**".into(), values, Some(SPREAD)),
            };
            self.push(&prefix);
            match guard {
                Some(guard) => self.guarded(value, guard),
                None => self.expression(value),
            }
            self.push(", ");
        }
    }

    /// A chain of `else` needs no nested parentheses, whose depth the parser limits.
    fn choice(&mut self, mut choice: &IfExpr) {
        self.push("(");
        loop {
            self.expression(&choice.true_expr);
            self.push(" if ");
            self.expression(&choice.test_expr);
            let Some(otherwise) = &choice.false_expr else { break };
            self.push(" else ");
            let Expr::IfExpr(next) = otherwise else {
                self.expression(otherwise);
                break;
            };
            choice = next;
        }
        self.push(")");
    }

    fn binary(&mut self, operation: &BinOp) {
        let BinOp { op, left, right } = operation;
        match form(op) {
            Form::Filter(opening) => {
                self.expression(left);
                self.push(&format!("|{opening}"));
                self.expression(right);
                self.push(")");
            }
            Form::Plain(symbol) => {
                self.push("(");
                self.chain(operation, symbol);
                self.push(")");
            }
            Form::Comparison(symbol) => {
                // Comparing with a constant takes no longer than that constant is.
                let is_constant = |side: &Expr| matches!(side, Expr::Const(_));
                let is_search = matches!(op, BinOpKind::In);
                self.push("(");
                if is_constant(left) || (is_constant(right) && !is_search) {
                    self.expression(left);
                    self.push(symbol);
                    self.expression(right);
                } else {
                    self.guarded(left, WHOLE);
                    self.push(symbol);
                    self.guarded(right, if is_search { SEARCHED } else { WHOLE });
                }
                self.push(")");
            }
        }
    }

    /// Writes `a or b or c` without nested parentheses.
    fn chain(&mut self, operation: &BinOp, symbol: &'static str) {
        match &operation.left {
            Expr::BinOp(left) if form(&left.op) == Form::Plain(symbol) => self.chain(left, symbol),
            left => self.expression(left),
        }
        self.push(symbol);
        self.expression(&operation.right);
    }
}

/// How a binary operator is printed.
#[derive(PartialEq)]
enum Form {
    /// As a filter, of which this is the text before the right operand.
    Filter(String),
    /// As it is, because it takes constant time.
    Plain(&'static str),
    Comparison(&'static str),
}

fn form(operator: &BinOpKind) -> Form {
    let comparison = |operator| Form::Comparison(comparison_symbol(&operator));
    match operator {
        BinOpKind::Add => Form::Filter(format!("{ADD}(")),
        BinOpKind::Mul => Form::Filter(format!("{MULTIPLY}(")),
        BinOpKind::Concat => Form::Filter(format!("{CONCATENATE}(")),
        BinOpKind::Rem => Form::Filter(format!("{APPLY}('{PERCENT}', ")),
        BinOpKind::ScAnd => Form::Plain(" and "),
        BinOpKind::ScOr => Form::Plain(" or "),
        BinOpKind::Sub => Form::Plain(" - "),
        BinOpKind::Div => Form::Plain(" / "),
        BinOpKind::FloorDiv => Form::Plain(" // "),
        BinOpKind::Pow => Form::Plain(" ** "),
        BinOpKind::Eq => comparison(CompareOpKind::Eq),
        BinOpKind::Ne => comparison(CompareOpKind::Ne),
        BinOpKind::Lt => comparison(CompareOpKind::Lt),
        BinOpKind::Lte => comparison(CompareOpKind::Lte),
        BinOpKind::Gt => comparison(CompareOpKind::Gt),
        BinOpKind::Gte => comparison(CompareOpKind::Gte),
        BinOpKind::In => comparison(CompareOpKind::In),
    }
}

fn comparison_symbol(operator: &CompareOpKind) -> &'static str {
    match operator {
        CompareOpKind::Eq => " == ",
        CompareOpKind::Ne => " != ",
        CompareOpKind::Lt => " < ",
        CompareOpKind::Lte => " <= ",
        CompareOpKind::Gt => " > ",
        CompareOpKind::Gte => " >= ",
        CompareOpKind::In => " in ",
        CompareOpKind::NotIn => " not in ",
    }
}
