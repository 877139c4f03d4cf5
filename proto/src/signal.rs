//! The signals of the wire, which has the names and numbers of Linux.
//!
//! In a client, a signal as an integer is always such a number. The numbers of the client's own
//! system may differ, and [`Numbering`] translates them by name.

/// `SIGHUP`.
pub const HUP: i32 = 1;
/// `SIGINT`.
pub const INT: i32 = 2;
/// `SIGKILL`.
pub const KILL: i32 = 9;
/// `SIGPIPE`.
pub const PIPE: i32 = 13;
/// `SIGTERM`.
pub const TERM: i32 = 15;
/// `SIGCONT`.
pub const CONT: i32 = 18;
/// `SIGSTOP`.
pub const STOP: i32 = 19;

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
    match name.split_at_checked(5) {
        Some(("RTMIN", offset)) => real_time(RTMIN, offset),
        Some(("RTMAX", offset)) => real_time(RTMAX, offset),
        _ => NAMES.iter().zip(1..).find(|(known, _)| **known == name).map(|(_, number)| number),
    }
}

/// Returns the real-time signal at an offset such as `+3` from `base`. The offset may be empty.
fn real_time(base: i32, offset: &str) -> Option<i32> {
    let offset = match offset.as_bytes().first() {
        None => 0,
        Some(b'+' | b'-') => offset.parse::<i8>().ok()?,
        Some(_) => return None,
    };
    Some(base + i32::from(offset)).filter(|number| (RTMIN..=RTMAX).contains(number))
}

/// Returns the name of a signal, without `SIG`. Real-time signals have none.
pub fn name(signal: i32) -> Option<&'static str> {
    NAMES.get(usize::try_from(signal).ok()?.checked_sub(1)?).copied()
}

/// The names and numbers of a host's signals.
#[derive(Debug, Clone, Copy)]
pub struct Numbering(pub &'static [(&'static str, i32)]);

impl Numbering {
    /// Returns the wire's number for a signal of the host, if Linux has one with its name.
    pub fn to_wire(self, host: i32) -> Option<i32> {
        parse(self.0.iter().find(|(_, number)| *number == host)?.0)
    }

    /// Returns the host's number for a signal of the wire, if it has one with that name.
    pub fn to_host(self, wire: i32) -> Option<i32> {
        let name = name(wire)?;
        self.0.iter().find(|(known, _)| *known == name).map(|(_, number)| *number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The signals of macOS.
    #[rustfmt::skip]
    const APPLE: Numbering = Numbering(&[
        ("HUP", 1), ("INT", 2), ("QUIT", 3), ("ILL", 4), ("TRAP", 5), ("ABRT", 6), ("EMT", 7),
        ("FPE", 8), ("KILL", 9), ("BUS", 10), ("SEGV", 11), ("SYS", 12), ("PIPE", 13), ("ALRM", 14),
        ("TERM", 15), ("URG", 16), ("STOP", 17), ("TSTP", 18), ("CONT", 19), ("CHLD", 20),
        ("TTIN", 21), ("TTOU", 22), ("IO", 23), ("XCPU", 24), ("XFSZ", 25), ("VTALRM", 26),
        ("PROF", 27), ("WINCH", 28), ("INFO", 29), ("USR1", 30), ("USR2", 31),
    ]);

    #[test]
    fn a_signal_of_macos_keeps_its_name_in_both_directions() {
        for &(host_name, host) in APPLE.0 {
            let wire = APPLE.to_wire(host);
            let is_shared = !["EMT", "INFO"].contains(&host_name);
            assert_eq!(wire.and_then(name), is_shared.then_some(host_name));
            assert_eq!(wire.and_then(|wire| APPLE.to_host(wire)), is_shared.then_some(host));
        }
        // Untranslated, `fg` would stop the command.
        assert_eq!([19, 17, 30].map(|host| APPLE.to_wire(host)), [CONT, STOP, 10].map(Some));
        for only_linux in [16, 30, RTMIN, 0, -1, i32::MAX] {
            assert_eq!(APPLE.to_host(only_linux), None, "{only_linux}");
        }
    }

    #[test]
    fn the_constants_match_their_names() {
        let names = ["HUP", "INT", "KILL", "PIPE", "TERM", "CONT", "STOP"];
        assert_eq!([HUP, INT, KILL, PIPE, TERM, CONT, STOP].map(name), names.map(Some));
    }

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
