//! Prints a template's syntax tree as a template that renders the same, but with `guards`.
//!
//! The result consists of tags alone, so it does not depend on the settings for white space. Line breaks inside the
//! tags keep each expression on its line, for error messages.

mod expressions;

use minijinja::machinery::ast::{Expr, ForLoop, IfCond, Macro, Stmt};

use super::guards::{ASSIGN, LOAD, TICK};

/// With a number, the variable that holds a value until it is assigned to a namespace.
const TEMPORARY: &str = "_assigned_";

pub fn rewrite(template: &Stmt) -> String {
    let mut writer = Writer { source: String::new(), line: 1 };
    writer.statement(template);
    writer.source
}

struct Writer {
    source: String,
    /// The line that `source` ends on.
    line: u16,
}

/// The namespace and the attribute of each `ns.name` in the target of an assignment.
type Attributes<'a> = Vec<(&'a Expr<'a>, &'a str)>;

impl Writer {
    fn push(&mut self, text: &str) {
        self.source.push_str(text);
    }

    /// Writes `{% BEFORE expression %}`.
    fn tag(&mut self, before: &str, expression: &Expr) {
        self.push(&format!("{{% {before} "));
        self.expression(expression);
        self.push(" %}");
    }

    /// Writes `body` and the tag `end`.
    fn body(&mut self, body: &[Stmt], end: &str) {
        body.iter().for_each(|statement| self.statement(statement));
        self.push(&format!("{{% {end} %}}"));
    }

    /// Like [`body`](Self::body), for one that may run many times.
    fn repeated_body(&mut self, body: &[Stmt], end: &str) {
        self.push(&format!("{{% if none|{TICK} %}}{{% endif %}}"));
        self.body(body, end);
    }

    fn statement(&mut self, statement: &Stmt) {
        match statement {
            Stmt::Template(template) => template.children.iter().for_each(|child| self.statement(child)),
            Stmt::EmitRaw(text) => {
                self.push("{{ ");
                self.string(text.raw);
                self.push(" }}");
            }
            Stmt::EmitExpr(emit) => {
                self.push("{{ ");
                self.expression(&emit.expr);
                self.push(" }}");
            }
            Stmt::ForLoop(for_loop) => self.for_loop(for_loop),
            Stmt::IfCond(condition) => self.condition(condition),
            Stmt::WithBlock(with) => {
                self.push("{% with ");
                for (index, (target, value)) in with.assignments.iter().enumerate() {
                    self.push(if index > 0 { ", " } else { "" });
                    self.target(target, &mut Vec::new());
                    self.push(" = ");
                    self.expression(value);
                }
                self.push(" %}");
                self.body(&with.body, "endwith");
            }
            Stmt::Set(set) => self.assignment(&set.target, |writer| {
                writer.push(" = ");
                writer.expression(&set.expr);
                writer.push(" %}");
            }),
            Stmt::SetBlock(set) => self.assignment(&set.target, |writer| {
                if let Some(filter) = &set.filter {
                    writer.push("|");
                    writer.expression(filter);
                }
                writer.push(" %}");
                writer.body(&set.body, "endset");
            }),
            Stmt::AutoEscape(block) => {
                self.tag("autoescape", &block.enabled);
                self.body(&block.body, "endautoescape");
            }
            Stmt::FilterBlock(block) => {
                self.tag("filter", &block.filter);
                self.body(&block.body, "endfilter");
            }
            Stmt::Block(block) if block.required => {
                self.push(&format!("{{% block {} required %}}{{% endblock %}}", block.name));
            }
            Stmt::Block(block) => {
                self.push(&format!("{{% block {} %}}", block.name));
                self.repeated_body(&block.body, "endblock");
            }
            Stmt::Include(include) if include.ignore_missing => {}
            Stmt::Import(_) | Stmt::FromImport(_) | Stmt::Extends(_) | Stmt::Include(_) => {
                self.push(&format!("{{{{ none|{LOAD} }}}}"));
            }
            Stmt::Macro(declaration) => {
                self.push(&format!("{{% macro {}", declaration.name));
                self.parameters(declaration);
                self.push(" %}");
                self.repeated_body(&declaration.body, "endmacro");
            }
            Stmt::CallBlock(block) => {
                self.push("{% call");
                self.parameters(&block.macro_decl);
                self.push(" ");
                self.call(&block.call);
                self.push(" %}");
                self.repeated_body(&block.macro_decl.body, "endcall");
            }
            Stmt::Do(statement) => {
                // As an expression, the call gets its guard.
                self.push("{% if ");
                self.guarded_call(&statement.call);
                self.push(" %}{% endif %}");
            }
            Stmt::Continue(_) => self.push("{% continue %}"),
            Stmt::Break(_) => self.push("{% break %}"),
        }
    }

    fn for_loop(&mut self, for_loop: &ForLoop) {
        self.push("{% for ");
        self.target(&for_loop.target, &mut Vec::new());
        self.push(" in ");
        self.expression(&for_loop.iter);
        if let Some(filter) = &for_loop.filter_expr {
            // The filter runs in a loop of its own.
            self.push(&format!(" if none|{TICK} or "));
            self.expression(filter);
        }
        self.push(if for_loop.recursive { " recursive %}" } else { " %}" });
        if for_loop.else_body.is_empty() {
            self.repeated_body(&for_loop.body, "endfor");
        } else {
            self.repeated_body(&for_loop.body, "else");
            self.body(&for_loop.else_body, "endfor");
        }
    }

    fn condition(&mut self, mut condition: &IfCond) {
        self.tag("if", &condition.expr);
        while let [Stmt::IfCond(next)] = &condition.false_body[..] {
            condition.true_body.iter().for_each(|statement| self.statement(statement));
            self.tag("elif", &next.expr);
            condition = next;
        }
        if condition.false_body.is_empty() {
            self.body(&condition.true_body, "endif");
        } else {
            self.body(&condition.true_body, "else");
            self.body(&condition.false_body, "endif");
        }
    }

    /// Writes a `set` statement. `rest` writes what follows its target.
    fn assignment<'a>(&mut self, target: &'a Expr<'a>, rest: impl FnOnce(&mut Self)) {
        let mut attributes = Vec::new();
        self.push("{% set ");
        self.target(target, &mut attributes);
        rest(self);
        for (index, (namespace, name)) in attributes.into_iter().enumerate() {
            self.push("{% if ");
            self.expression(namespace);
            self.push(&format!("|{ASSIGN}('{name}', {TEMPORARY}{index}) %}}{{% endif %}}"));
        }
    }

    fn target<'a>(&mut self, target: &'a Expr<'a>, attributes: &mut Attributes<'a>) {
        match target {
            Expr::GetAttr(attribute) => {
                self.push(&format!("{TEMPORARY}{}", attributes.len()));
                attributes.push((&attribute.expr, attribute.name));
            }
            Expr::List(targets) => {
                self.push("(");
                for target in &targets.items {
                    self.target(target, attributes);
                    self.push(", ");
                }
                self.push(")");
            }
            variable => self.expression(variable),
        }
    }

    fn parameters(&mut self, declaration: &Macro) {
        let required = declaration.args.len() - declaration.defaults.len();
        self.push("(");
        for (index, name) in declaration.args.iter().enumerate() {
            self.push(if index > 0 { ", " } else { "" });
            self.expression(name);
            if let Some(default) = index.checked_sub(required) {
                self.push("=");
                self.expression(&declaration.defaults[default]);
            }
        }
        self.push(")");
    }
}
