//! Returns to the user what they typed ahead, and what the command never read.
//!
//! A local command leaves that input in the terminal. `tow` has to take all of it, because it cannot
//! know what the command will read. Only the guest knows afterwards, and a guest may lie. So only the
//! user's own keys come back, and never with Enter: a line that was meant for a shell in the sandbox
//! must not run on this machine.

/// Maximum number of remembered bytes, which is the size of a terminal's input queue.
const REMEMBERED_MAX: usize = 4096;

const ERASE: u8 = 0x7f;
const ERASE_WORD: u8 = 0x17;
const ERASE_LINE: u8 = 0x15;
/// Ctrl-c, ctrl-z and ctrl-\, which discard a terminal's input.
const SIGNAL_KEYS: [u8; 3] = [0x03, 0x1a, 0x1c];

/// The latest keys, as a terminal keeps them after line editing.
#[derive(Debug)]
pub(super) struct TypeAhead {
    edited: Vec<u8>,
    /// The offset after the last key in the command's input.
    end: u64,
}

impl TypeAhead {
    /// Starts at an offset of the command's input.
    pub(super) fn at(offset: u64) -> Self {
        Self { edited: Vec::new(), end: offset }
    }

    /// Records keys that were meant to become the command's input.
    pub(super) fn record(&mut self, keys: &[u8]) {
        self.end = self.end.saturating_add(keys.len() as u64);
        for &key in keys {
            match key {
                b'\r' => self.edited.push(b'\n'),
                ERASE => {
                    self.erase_while(|byte| (0x80..0xc0).contains(&byte));
                    self.edited.pop_if(|byte| *byte != b'\n');
                }
                ERASE_WORD => {
                    self.erase_while(|byte| !is_in_word(byte));
                    self.erase_while(is_in_word);
                }
                ERASE_LINE => self.erase_while(|_| true),
                _ if SIGNAL_KEYS.contains(&key) => self.edited.clear(),
                _ => self.edited.push(key),
            }
        }
        self.edited.drain(..self.edited.len().saturating_sub(REMEMBERED_MAX));
    }

    /// Erases from the end of the current line.
    fn erase_while(&mut self, is_erased: impl Fn(u8) -> bool) {
        while self.edited.pop_if(|byte| *byte != b'\n' && is_erased(*byte)).is_some() {}
    }

    /// Returns the lines after the first `read` bytes of the input. Those with control characters are
    /// left out: they are special keys, or the terminal's answers to the command.
    pub(super) fn unread(&self, read: u64) -> Vec<String> {
        let count = usize::try_from(self.end.saturating_sub(read)).unwrap_or(usize::MAX);
        let unread = &self.edited[self.edited.len().saturating_sub(count)..];
        let lines =
            unread.split(|byte| *byte == b'\n').filter_map(|line| str::from_utf8(line).ok());
        let text = lines.filter(|line| !line.trim().is_empty() && !line.contains(char::is_control));
        text.map(str::to_owned).collect()
    }
}

fn is_in_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

/// Puts a single line back into the terminal if the system allows that. Otherwise returns a notice
/// that shows the lines.
pub(super) fn give_back(lines: &[String]) -> Option<String> {
    match lines {
        [] => None,
        [line]
            if towline_system::terminal::push_input(std::io::stdin(), line.as_bytes()).is_ok() =>
        {
            None
        }
        _ => Some(format!("the command did not read what you typed: `{}`", lines.join("`, `"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unread(keys: &str, left: u64) -> Vec<String> {
        let mut typed = TypeAhead::at(7);
        typed.record(keys.as_bytes());
        typed.unread(7 + keys.len() as u64 - left)
    }

    #[test]
    fn only_unread_text_comes_back_as_it_was_edited() {
        assert_eq!(unread("secret\rgit sz\x7ftatus\r", 11), ["git status"]);
        assert_eq!(unread("rm\x15ls foo\x17é\x7f-l\rpwd", 9), ["ls -l", "pwd"]);
        assert!(unread("ls\r", 0).is_empty());
        assert!(unread("ls\r\x03", 4).is_empty());
        assert!(unread("\r\r\x1b[3;1R", 8).is_empty());
    }

    #[test]
    fn no_offset_from_a_guest_yields_more_than_was_typed() {
        let mut typed = TypeAhead::at(u64::MAX - 1);
        typed.record(b"ls\r");
        assert_eq!(typed.unread(0), ["ls"]);
        assert!(typed.unread(u64::MAX).is_empty());
    }
}
