//! Splits Rust source text into tokens.

/// A word, `::`, or a single punctuation character.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Token<'a> {
    pub(crate) text: &'a str,
    pub(crate) line: usize,
}

/// Splits source text into tokens, without comments and string or character literals.
pub(crate) fn tokenize(source: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let mut rest = source;
    let mut line = 1;
    while let Some(first) = rest.chars().next() {
        let (len, is_token) = match ignored_len(rest) {
            Some(len) => (len, false),
            None if is_word(first) => (rest.find(|c| !is_word(c)).unwrap_or(rest.len()), true),
            None if rest.starts_with("::") => (2, true),
            None => (first.len_utf8(), !first.is_whitespace()),
        };

        let (text, after) = rest.split_at(len);
        if is_token {
            tokens.push(Token { text, line });
        }
        line += text.matches('\n').count();
        rest = after;
    }
    tokens
}

fn is_word(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Returns the length of `text` through the first `end` after `from`, or all of it if there is none.
fn len_through(text: &str, from: usize, end: &str) -> usize {
    text[from..].find(end).map_or(text.len(), |at| from + at + end.len())
}

/// Returns the length of the comment or literal at the start of `text`, if there is one.
fn ignored_len(text: &str) -> Option<usize> {
    // A raw string ends with a quote and as many `#` as it began with.
    if let Some(raw) = ["r", "br", "cr"].iter().find_map(|prefix| text.strip_prefix(prefix)) {
        let body = raw.trim_start_matches('#');
        let end = format!("\"{}", &raw[..raw.len() - body.len()]);
        return body.starts_with('"').then(|| len_through(text, text.len() - body.len() + 1, &end));
    }

    let mut chars = text.char_indices();
    match (chars.next()?.1, chars.next()?.1) {
        ('/', '/') => Some(len_through(text, 2, "\n")),
        ('/', '*') => Some(len_through(text, 2, "*/")),
        ('\'', '\\') => Some(len_through(text, chars.nth(1)?.0, "'")),
        // Without a closing quote it is a lifetime.
        ('\'', _) => chars.next().filter(|(_, c)| *c == '\'').map(|(at, _)| at + 1),
        ('"', _) => {
            let mut escaped = false;
            let end = text[1..].find(|c| {
                let closes = c == '"' && !escaped;
                escaped = c == '\\' && !escaped;
                closes
            });
            Some(end.map_or(text.len(), |at| at + 2))
        }
        _ => None,
    }
}
