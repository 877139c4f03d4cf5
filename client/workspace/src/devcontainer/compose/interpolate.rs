//! Replaces the variables in a value of a Compose file. Pure.

use towline_settings::variables::{self, Dialect, expand_str};

use super::super::variables::{BadValue, STRING_MAX};

/// The reason why a value cannot be interpolated.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Problem {
    #[error("a `${{` starts no variable; write `$$` for a literal `$`")]
    Syntax,
    #[error("the variable {0} is required; set it, and pass `--local-env {0}`")]
    Required(String),
    #[error(transparent)]
    Value(BadValue),
}

/// Returns a variable. The second argument says whether the text has a default for it.
pub(super) type Lookup<'a> = dyn FnMut(&str, bool) -> Option<String> + 'a;

/// Replaces `$$`, `$NAME`, `${NAME}` and `${NAME-WORD}` with any of the operators `-`, `+`, `?`, `:-`,
/// `:+` and `:?`.
pub(super) fn interpolate(text: &str, lookup: &mut Lookup<'_>) -> Result<String, Problem> {
    if text.contains('\0') {
        return Err(Problem::Value(BadValue));
    }
    let mut lookup = |used: variables::Reference<'_>| lookup(used.name, used.has_operator);
    expand_str(text, Dialect::Compose, STRING_MAX, &mut lookup).map_err(|problem| match problem {
        variables::Problem::Syntax => Problem::Syntax,
        variables::Problem::Required(name) => Problem::Required(name),
        variables::Problem::TooLong => Problem::Value(BadValue),
    })
}
