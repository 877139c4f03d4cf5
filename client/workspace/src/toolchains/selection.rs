//! Selects keys and variables by the patterns of the table of toolchains.
//!
//! Every command selects from its environment. The patterns are therefore matched directly: compiling
//! them would take longer than a short command's other work.

/// A list of patterns, in which `*` stands for any text. The first that matches a name, in any case,
/// decides, and `!` negates one.
#[derive(Debug)]
pub(super) struct Selection(&'static [&'static str]);

impl Selection {
    pub(super) const EVERYTHING: Self = Self(&["*"]);

    pub(super) fn new(patterns: &'static [&'static str]) -> Self {
        Self(patterns)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        let mut patterns = self.0.iter();
        let first = patterns.find(|pattern| matches(pattern.trim_start_matches('!'), name));
        first.is_some_and(|pattern| !pattern.starts_with('!'))
    }
}

fn matches(pattern: &str, name: &str) -> bool {
    let Some((prefix, after_star)) = pattern.split_once('*') else {
        return pattern.eq_ignore_ascii_case(name);
    };
    let Some((start, rest)) = name.split_at_checked(prefix.len()) else { return false };
    if !start.eq_ignore_ascii_case(prefix) {
        return false;
    }

    // The star may take any part of the rest, including none or all of it.
    let mut remainders = (0..=rest.len()).filter_map(|taken| rest.get(taken..));
    remainders.any(|remainder| matches(after_star, remainder))
}

#[cfg(test)]
mod tests {
    use globset::Glob;
    use towline_system::toolchains::ALL;

    use super::*;

    /// This also fails for a pattern of the table that uses another wildcard than `*`.
    #[test]
    fn the_patterns_of_the_table_match_like_globs() {
        let keys = ALL.iter().flat_map(|it| it.settings).flat_map(|file| file.keys);
        let patterns = ALL.iter().flat_map(|it| it.variables).chain(keys);
        let patterns: Vec<&str> = patterns.map(|pattern| pattern.trim_start_matches('!')).collect();

        let mut names = vec![String::new()];
        for pattern in &patterns {
            assert!(!pattern.contains(['?', '[', '{', '\\']), "{pattern}");
            for filling in ["", "é", "a.b/c", "_INDEX_", "registry"] {
                let name = pattern.replace('*', filling);
                names.extend([format!("x{name}"), format!("{name}x"), name.to_ascii_lowercase()]);
            }
        }

        for pattern in patterns {
            let glob = Glob::new(&pattern.to_ascii_lowercase()).unwrap().compile_matcher();
            for name in &names {
                let expected = glob.is_match(name.to_ascii_lowercase());
                assert_eq!(matches(pattern, name), expected, "{pattern} against {name}");
            }
        }
    }
}
