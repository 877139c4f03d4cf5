//! Linux signal names and numbers.

/// The names of signals 1 to 31, in order.
const NAMES: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2",
    "PIPE", "ALRM", "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG",
    "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO", "PWR", "SYS",
];
/// The real-time signals, as glibc and Docker number them.
const RTMIN: i32 = 34;
const RTMAX: i32 = 64;

/// Parses a signal as Docker does: a number, or a name such as `TERM`, `sigint` or `SIGRTMIN+3`.
pub fn parse(text: &str) -> Option<i32> {
    if let Ok(number) = text.parse() {
        return Some(number).filter(|number| (1..=RTMAX).contains(number));
    }
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let real_time = |base: i32, offset: &str| {
        let offset = match offset.as_bytes().first() {
            None => 0,
            Some(b'+' | b'-') => offset.parse::<i8>().ok()?,
            Some(_) => return None,
        };
        Some(base + i32::from(offset)).filter(|number| (RTMIN..=RTMAX).contains(number))
    };
    match name.split_at_checked(5) {
        Some(("RTMIN", offset)) => real_time(RTMIN, offset),
        Some(("RTMAX", offset)) => real_time(RTMAX, offset),
        _ => NAMES.iter().zip(1..).find_map(|(known, number)| (*known == name).then_some(number)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers_are_parsed() {
        let cases = [
            ("9", 9),
            ("SIGINT", 2),
            ("quit", 3),
            ("SIGWINCH", 28),
            ("SYS", 31),
            ("RTMIN", 34),
            ("SIGRTMIN+3", 37),
            ("RTMAX-1", 63),
        ];
        for (text, number) in cases {
            assert_eq!(parse(text), Some(number), "{text}");
        }
        for bad in ["", "0", "65", "-9", "SIG", "SIG9", "RTMIN3", "RTMIN-1", "RTMAX+1", "ééé"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
