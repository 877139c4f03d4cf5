//! Checks the rules for Rust code that neither the compiler nor clippy knows.

use std::collections::BTreeSet;

use anyhow::Result;
use proc_macro2::{Span, TokenStream, TokenTree};
use syn::spanned::Spanned as _;
use syn::visit::{self, Visit};
use syn::{Expr, Item, Pat};

use crate::api::imported_paths;

/// A rule that a piece of code breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Breach {
    /// It matches on `Phase` or `Desired` outside a test. A comparison with one value is allowed.
    MatchesState,
    /// It writes the field `desired` of a record, outside a test.
    WritesDesired,
    /// It is `let (a, b) = (…)`.
    PackedLet,
    /// It is `Box::pin(…).await`, without a comment above it that gives the reason.
    BoxedAwait,
}

/// Returns the breaches in a source file, each with its line.
pub fn breaches(source: &str) -> Result<BTreeSet<(usize, Breach)>> {
    let file = syn::parse_file(source)?;
    let imports = imported_paths(&file.items);
    let imported = STATE_TYPES
        .into_iter()
        .filter(|name| imports.iter().any(|path| path.ends_with(&format!("v1::{name}"))));

    let mut finder = Finder {
        lines: source.lines().collect(),
        imported: imported.collect(),
        is_in_tests: false,
        statement_line: 0,
        breaches: BTreeSet::new(),
    };
    finder.visit_file(&file);
    Ok(finder.breaches)
}

const STATE_TYPES: [&str; 2] = ["Phase", "Desired"];

struct Finder<'a> {
    lines: Vec<&'a str>,
    /// The state types that the file imports from the schema. Other modules have a `Phase` too.
    imported: Vec<&'static str>,
    is_in_tests: bool,
    /// The first line of the innermost statement or match arm.
    statement_line: usize,
    breaches: BTreeSet<(usize, Breach)>,
}

impl Finder<'_> {
    fn report(&mut self, span: Span, breach: Breach) {
        if !(self.is_in_tests && matches!(breach, Breach::MatchesState | Breach::WritesDesired)) {
            self.breaches.insert((span.start().line, breach));
        }
    }

    /// Returns whether the tokens have a path such as `Phase::Running`.
    fn names_state(&self, tokens: TokenStream) -> bool {
        let words = words(tokens);
        // Each colon is a word of its own, so `v1::Phase::Running` has seven words.
        (0..words.len()).any(|at| {
            let is_qualified = at >= 3 && words[at - 3] == "v1";
            let name = words[at].as_str();
            (self.imported.contains(&name) || is_qualified && STATE_TYPES.contains(&name))
                && words.get(at + 1).is_some_and(|word| word == ":")
                && words.get(at + 3).is_some_and(|variant| variant.starts_with(char::is_uppercase))
        })
    }

    fn tokens_of(&self, span: Span) -> TokenStream {
        span.source_text().and_then(|text| text.parse().ok()).unwrap_or_default()
    }
}

fn words(tokens: TokenStream) -> Vec<String> {
    let mut all = Vec::new();
    for tree in tokens {
        match tree {
            TokenTree::Group(group) => all.extend(words(group.stream())),
            other => all.push(other.to_string()),
        }
    }
    all
}

impl<'ast> Visit<'ast> for Finder<'_> {
    fn visit_item(&mut self, item: &'ast Item) {
        let was_in_tests = self.is_in_tests;
        self.is_in_tests |= matches!(item, Item::Mod(module) if module.ident == "tests");
        visit::visit_item(self, item);
        self.is_in_tests = was_in_tests;
    }

    fn visit_stmt(&mut self, statement: &'ast syn::Stmt) {
        let outer = std::mem::replace(&mut self.statement_line, statement.span().start().line);
        visit::visit_stmt(self, statement);
        self.statement_line = outer;
    }

    fn visit_arm(&mut self, arm: &'ast syn::Arm) {
        let outer = std::mem::replace(&mut self.statement_line, arm.pat.span().start().line);
        visit::visit_arm(self, arm);
        self.statement_line = outer;
    }

    fn visit_pat(&mut self, pattern: &'ast Pat) {
        if matches!(pattern, Pat::Path(_)) && self.names_state(self.tokens_of(pattern.span())) {
            self.report(pattern.span(), Breach::MatchesState);
        }
        visit::visit_pat(self, pattern);
    }

    fn visit_macro(&mut self, call: &'ast syn::Macro) {
        if call.path.is_ident("matches") && self.names_state(call.tokens.clone()) {
            self.report(call.span(), Breach::MatchesState);
        }
    }

    fn visit_local(&mut self, local: &'ast syn::Local) {
        let pattern = if let Pat::Type(typed) = &local.pat { &typed.pat } else { &local.pat };
        // `let (Some(a), Some(b)) = (…) else` tests both at once, and has no shorter form.
        let value = local.init.as_ref().filter(|init| init.diverge.is_none());
        if matches!(pattern, Pat::Tuple(_))
            && value.is_some_and(|init| matches!(*init.expr, Expr::Tuple(_)))
        {
            self.report(local.pat.span(), Breach::PackedLet);
        }
        visit::visit_local(self, local);
    }

    fn visit_expr(&mut self, expression: &'ast Expr) {
        let breach = match expression {
            Expr::MethodCall(call) if call.method == "contains" => self
                .names_state(self.tokens_of(call.receiver.span()))
                .then_some(Breach::MatchesState),
            // The method that the schema generates has one argument.
            Expr::MethodCall(call) if call.method == "set_desired" && call.args.len() == 1 => {
                Some(Breach::WritesDesired)
            }
            Expr::Assign(assignment) => {
                let target = words(self.tokens_of(assignment.left.span()));
                target.ends_with(&[".".into(), "desired".into()]).then_some(Breach::WritesDesired)
            }
            Expr::Await(wait) if let Expr::Call(call) = &*wait.base => {
                let is_boxed = words(self.tokens_of(call.func.span())).concat() == "Box::pin";
                let above = self.statement_line.checked_sub(2).and_then(|at| self.lines.get(at));
                let has_reason = above.is_some_and(|line| line.trim_start().starts_with("//"));
                (is_boxed && !has_reason).then_some(Breach::BoxedAwait)
            }
            _ => None,
        };

        if let Some(breach) = breach {
            self.report(expression.span(), breach);
        }
        visit::visit_expr(self, expression);
    }
}
