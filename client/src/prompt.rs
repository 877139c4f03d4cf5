//! Asks the user for confirmation. `--yes` skips each of these questions.

use std::io::{self, IsTerminal as _, Write as _};

use crate::error::Failure;

/// Returns whether a user can read a question and answer it.
pub(crate) fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks a question whose default answer is no.
pub(crate) fn ask(question: &str) -> io::Result<bool> {
    write!(io::stderr(), "{question} [y/N] ")?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// Fails if a user at a terminal declines. A script is not asked.
pub(crate) fn confirm(question: &str) -> Result<(), Failure> {
    if can_ask() && !ask(question)? {
        return Err(Failure::new("nothing was changed"));
    }
    Ok(())
}
