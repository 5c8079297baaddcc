//! Terminal handling for `gogate top`: raw mode, key decoding and incremental redraws.
//!
//! The terminal is always restored, even after a panic. Only widely supported control sequences are used, so
//! no terminfo library is needed.

use std::{
    io::{self, Read, Write, stdin, stdout},
    panic,
};

use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::sync::mpsc;

/// Switches to the alternate screen and hides the cursor.
const ENTER_ALTERNATE_SCREEN: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE_ALTERNATE_SCREEN: &str = "\x1b[0m\x1b[?25h\x1b[?1049l";

/// Capacity of the key queue. Further input stays in the terminal's buffer.
const KEY_QUEUE_CAPACITY: usize = 16;

/// The size assumed if the terminal does not report one.
const DEFAULT_SIZE: (u16, u16) = (80, 24);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Key {
    Character(char),
    Control(char),
    Tab,
    BackTab,
    Up,
    Down,
    Left,
    Right,
    PageUp,
    PageDown,
    Home,
    End,
    Enter,
    Escape,
    Backspace,
}

/// A terminal in raw mode. Dropping it restores the original mode and screen.
pub(super) struct Terminal {
    original: Termios,
    size: (u16, u16),
    shown: Vec<String>,
}

impl Terminal {
    pub(super) fn open() -> io::Result<Self> {
        let original = tcgetattr(stdin())?;
        let mut raw = original.clone();
        raw.make_raw();
        let (report, before) = (panic::take_hook(), original.clone());
        // Restore the terminal before a panic is printed, otherwise the message would vanish with the
        // alternate screen.
        panic::set_hook(Box::new(move |info| {
            restore_terminal(&before);
            report(info);
        }));
        let terminal = Self { original, size: DEFAULT_SIZE, shown: Vec::new() };
        tcsetattr(stdin(), OptionalActions::Now, &raw)?;
        write_to_stdout(ENTER_ALTERNATE_SCREEN)?;
        Ok(terminal)
    }

    /// Returns the terminal size as `(columns, rows)`.
    pub(super) fn size(&self) -> (u16, u16) {
        match tcgetwinsize(stdout()) {
            Ok(size) if size.ws_col > 0 && size.ws_row > 0 => (size.ws_col, size.ws_row),
            _ => DEFAULT_SIZE,
        }
    }

    /// Redraws the lines that changed since the previous call.
    pub(super) fn redraw(&mut self, lines: Vec<String>) -> io::Result<()> {
        let mut text = String::new();
        let size = self.size();
        if size != self.size {
            self.size = size;
            self.shown.clear();
            text.push_str("\x1b[0m\x1b[2J");
        }
        for (index, line) in lines.iter().enumerate() {
            if self.shown.get(index) != Some(line) {
                text.push_str(&format!("\x1b[{};1H\x1b[0m\x1b[2K{line}", index + 1));
            }
        }
        self.shown = lines;
        write_to_stdout(&text)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // During a panic, the panic hook has already restored the terminal.
        if !std::thread::panicking() {
            restore_terminal(&self.original);
        }
    }
}

/// Restores the terminal. Errors are ignored, because the terminal may have been closed.
fn restore_terminal(original: &Termios) {
    let _ = write_to_stdout(LEAVE_ALTERNATE_SCREEN);
    let _ = tcsetattr(stdin(), OptionalActions::Now, original);
}

fn write_to_stdout(text: &str) -> io::Result<()> {
    let mut stdout = stdout().lock();
    stdout.write_all(text.as_bytes())?;
    stdout.flush()
}

/// Spawns a thread that reads key presses. The thread may live until the process exits, because its blocking
/// read cannot be cancelled.
pub(super) fn spawn_key_reader() -> mpsc::Receiver<Key> {
    let (sender, receiver) = mpsc::channel(KEY_QUEUE_CAPACITY);
    std::thread::spawn(move || {
        let (mut bytes, mut buffer) = (Vec::new(), [0; 256]);
        while let Ok(length @ 1..) = stdin().read(&mut buffer) {
            bytes.extend_from_slice(&buffer[..length]);
            while let Some((key, length)) = decode_key(&bytes) {
                bytes.drain(..length);
                if key.is_some_and(|key| sender.blocking_send(key).is_err()) {
                    return;
                }
            }
        }
    });
    receiver
}

/// Decodes the first key in `bytes` and returns it with its length in bytes. The key is `None` if it is not
/// recognized. Returns `None` if the input is incomplete.
fn decode_key(bytes: &[u8]) -> Option<(Option<Key>, usize)> {
    let simple = |key| Some((Some(key), 1));
    match bytes {
        [] => None,
        [b'\x1b', b'[' | b'O', rest @ ..] => {
            let end = rest.iter().position(|byte| (0x40..0x7f).contains(byte))?;
            Some((decode_sequence(&rest[..end], rest[end]), end + 3))
        }
        // An ESC byte that does not start a control sequence is the Escape key.
        [b'\x1b', ..] => simple(Key::Escape),
        [b'\r' | b'\n', ..] => simple(Key::Enter),
        [b'\t', ..] => simple(Key::Tab),
        [0x7f | 0x08, ..] => simple(Key::Backspace),
        [control @ 1..0x20, ..] => simple(Key::Control((control | 0x60) as char)),
        [0, ..] => Some((None, 1)),
        _ => {
            let text = bytes.utf8_chunks().next()?;
            match text.valid().chars().next() {
                Some(character) => Some((Some(Key::Character(character)), character.len_utf8())),
                // The remaining bytes of a UTF-8 character may not have arrived yet.
                None if text.invalid().len() == bytes.len() && bytes.len() < 4 => None,
                None => Some((None, text.invalid().len())),
            }
        }
    }
}

/// Decodes the control sequence that follows `ESC [` or `ESC O`.
fn decode_sequence(parameters: &[u8], end: u8) -> Option<Key> {
    // Ignore the second parameter, which encodes the Shift, Alt and Control modifiers.
    let number = parameters.split(|byte| *byte == b';').next().unwrap_or_default();
    Some(match (end, number) {
        (b'A', _) => Key::Up,
        (b'B', _) => Key::Down,
        (b'C', _) => Key::Right,
        (b'D', _) => Key::Left,
        (b'H', _) | (b'~', b"1" | b"7") => Key::Home,
        (b'F', _) | (b'~', b"4" | b"8") => Key::End,
        (b'Z', _) => Key::BackTab,
        (b'M', b"") => Key::Enter,
        (b'~', b"5") => Key::PageUp,
        (b'~', b"6") => Key::PageDown,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_decodes_to(bytes: &[u8], expected: &[Key]) {
        let (mut keys, mut rest) = (Vec::new(), bytes);
        while let Some((key, length)) = decode_key(rest) {
            keys.extend(key);
            rest = &rest[length..];
        }
        assert_eq!((keys.as_slice(), rest), (expected, &b""[..]), "{bytes:?}");
    }

    #[test]
    fn terminal_input_is_decoded_into_keys() {
        assert_decodes_to(b"q\x03", &[Key::Character('q'), Key::Control('c')]);
        assert_decodes_to(
            b"\x1b[A\x1bOB\x1b[5~\x1b[6~\x1b[1;5C",
            &[Key::Up, Key::Down, Key::PageUp, Key::PageDown, Key::Right],
        );
        assert_decodes_to(
            b"\x1b[H\x1b[4~\x1b[Z\r\t\x7f",
            &[Key::Home, Key::End, Key::BackTab, Key::Enter, Key::Tab, Key::Backspace],
        );
        assert_decodes_to("é界".as_bytes(), &[Key::Character('é'), Key::Character('界')]);
        assert_decodes_to(b"\x1b", &[Key::Escape]);
        assert_decodes_to(b"\x1b1", &[Key::Escape, Key::Character('1')]);
        assert_decodes_to(b"\xff\x1b[15~a", &[Key::Character('a')]);
    }

    #[test]
    fn an_incomplete_key_sequence_waits_for_more_bytes() {
        for part in [&b"\x1b["[..], b"\x1b[5", "界".as_bytes().split_last().unwrap().1] {
            assert_eq!(decode_key(part), None, "{part:?}");
        }
    }
}
