//! Orders versions by Debian's algorithm. Other schemes' pre-releases are rewritten to fit it.

use std::cmp::Ordering;

use super::Manager;

pub(super) fn compare(manager: Manager, a: &str, b: &str) -> Ordering {
    let a = as_debian(manager, a);
    let b = as_debian(manager, b);
    let pairs = parts(&a).into_iter().zip(parts(&b));
    pairs.map(|(a, b)| compare_part(a, b)).find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
}

fn as_debian(manager: Manager, version: &str) -> String {
    let markers: &[(&str, &str)] = match manager {
        Manager::Dpkg => &[],
        Manager::Apk => &[("_alpha", "~a"), ("_beta", "~b"), ("_pre", "~p"), ("_rc", "~r")],
        Manager::Pip => &[(".dev", "~~"), ("a", "~a"), ("b", "~b"), ("rc", "~r"), ("!", ":")],
        Manager::Npm => &[("-", "~")],
    };
    markers.iter().fold(version.to_owned(), |version, (from, to)| version.replace(from, to))
}

/// Splits a version into its epoch, upstream version and revision.
fn parts(version: &str) -> [&str; 3] {
    let (epoch, rest) = version.split_once(':').unwrap_or(("", version));
    let (upstream, revision) = rest.rsplit_once('-').unwrap_or((rest, ""));
    [epoch, upstream, revision]
}

fn compare_part(mut a: &str, mut b: &str) -> Ordering {
    while !a.is_empty() || !b.is_empty() {
        let order = next_run(&mut a).cmp(&next_run(&mut b));
        if order.is_ne() {
            return order;
        }
    }
    Ordering::Equal
}

/// Takes the leading text and the number after it, and returns their sort key.
fn next_run<'a>(rest: &mut &'a str) -> (Vec<i32>, usize, &'a str) {
    let (text, after) =
        rest.split_at(rest.find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len()));
    let digits = after.bytes().take_while(u8::is_ascii_digit).count();
    let number = after[..digits].trim_start_matches('0');
    *rest = &after[digits..];
    (text.bytes().map(weight).chain([0]).collect(), number.len(), number)
}

/// Returns a character's place in the order. `~` sorts before the end of the text, which is 0, and
/// letters before all other characters.
fn weight(byte: u8) -> i32 {
    match byte {
        b'~' => -1,
        _ if byte.is_ascii_alphabetic() => i32::from(byte),
        _ => i32::from(byte) + 256,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_ascend() {
        let lists: [(Manager, &[&str]); 4] = [
            (
                Manager::Dpkg,
                &[
                    "1.0~rc1",
                    "1.0",
                    "1.0-1~deb12u9",
                    "1.0-1~deb12u10",
                    "1.0-1",
                    "1.0a",
                    "1.0+b",
                    "1.10",
                    "1:0.1",
                ],
            ),
            (Manager::Apk, &["1.2_rc1-r0", "1.2-r0", "1.2-r10", "1.2.1-r0"]),
            (Manager::Pip, &["2.0.dev1", "2.0a1", "2.0rc1", "2.0", "2.0.post1", "10.0"]),
            (Manager::Npm, &["1.0.0-beta.2", "1.0.0", "1.0.10"]),
        ];
        for (manager, list) in lists {
            for pair in list.windows(2) {
                assert!(compare(manager, pair[0], pair[1]).is_lt(), "{pair:?}");
                assert!(compare(manager, pair[1], pair[0]).is_gt(), "{pair:?}");
            }
        }
        assert!(compare(Manager::Dpkg, "0:1.01", "1.1").is_eq());
    }
}
