//! Builds one styled screen line of `gogate top`, truncated to the terminal width.

use unicode_width::UnicodeWidthChar;

/// Columns between two cells.
pub(super) const COLUMN_GAP: u16 = 2;

/// The parameters of an ANSI escape sequence for text style, such as `1;31` for bold red (ECMA-48, section
/// 8.3.117).
pub(super) type Style = &'static str;

pub(super) const PLAIN: Style = "";
pub(super) const BOLD: Style = "1";
pub(super) const REVERSED: Style = "7";

/// The style palette, with monochrome fallbacks for `NO_COLOR`.
#[derive(Clone, Copy)]
pub(super) struct Styles {
    pub(super) has_colours: bool,
}

pub(super) struct Line {
    text: String,
    /// The style applied to the whole line.
    base: Style,
    column: u16,
    width: u16,
}

/// Returns the display width of `text` in terminal columns.
pub(super) fn width(text: &str) -> u16 {
    text.chars().fold(0, |sum, character| character_width(character).saturating_add(sum))
}

fn character_width(character: char) -> u16 {
    character.width().unwrap_or(0) as u16
}

impl Styles {
    pub(super) fn healthy_style(self) -> Style {
        if self.has_colours { "1;32" } else { BOLD }
    }

    pub(super) fn problem_style(self) -> Style {
        if self.has_colours { "1;31" } else { BOLD }
    }

    pub(super) fn alarm_style(self) -> Style {
        if self.has_colours { "1;7;31" } else { "1;7" }
    }
}

impl Line {
    pub(super) fn new(width: u16, base: Style) -> Self {
        Self { text: format!("\x1b[0;{base}m"), base, column: 0, width }
    }

    /// Returns the number of unused columns in this line.
    pub(super) fn remaining_columns(&self) -> u16 {
        self.width - self.column
    }

    pub(super) fn skip(&mut self, columns: u16) {
        let columns = columns.min(self.remaining_columns());
        self.text.extend(std::iter::repeat_n(' ', columns.into()));
        self.column += columns;
    }

    /// Appends `text`, truncated at the end of the line.
    pub(super) fn write(&mut self, text: &str, style: Style) {
        self.write_columns(text, self.remaining_columns(), style);
    }

    fn write_columns(&mut self, text: &str, available: u16, style: Style) {
        let end = self.column + available.min(self.remaining_columns());
        if style != PLAIN {
            self.text.push_str(&format!("\x1b[{style}m"));
        }
        for character in text.chars() {
            let columns = character_width(character);
            if columns > end - self.column {
                break;
            }
            self.text.push(character);
            self.column += columns;
        }
        if style != PLAIN {
            self.text.push_str(&format!("\x1b[0;{}m", self.base));
        }
    }

    /// Appends `text` right-aligned, or omits it if it does not fit.
    pub(super) fn write_right(&mut self, text: &str) {
        if let Some(free) = self.remaining_columns().checked_sub(width(text)) {
            self.skip(free);
            self.write(text, PLAIN);
        }
    }

    /// Appends a table cell, padded or truncated to `available` columns, followed by the column gap.
    pub(super) fn write_cell(&mut self, text: &str, available: u16, is_right: bool, style: Style) {
        let (end, own) = (self.column.saturating_add(available).saturating_add(COLUMN_GAP), width(text));
        if own > available {
            self.write_columns(text, available.saturating_sub(1), style);
            self.write("…", style);
        } else {
            if is_right {
                self.skip(available - own);
            }
            self.write(text, style);
        }
        self.skip(end.saturating_sub(self.column));
    }

    /// Returns the rendered line. A line with a base style is padded, so that the style spans the whole
    /// screen.
    pub(super) fn finish(mut self) -> String {
        if self.base != PLAIN {
            self.skip(self.remaining_columns());
        }
        self.text
    }
}
