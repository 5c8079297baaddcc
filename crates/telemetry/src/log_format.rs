//! The text and JSON formats of the diagnostic log.
//!
//! In text, a value ends at the next space unless it is quoted, and no value can inject another field or
//! line.

use std::{
    fmt::{self, Debug},
    mem,
};

use tracing::{
    Event, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    field::RecordFields,
    fmt::{
        FmtContext, FormatEvent, FormatFields,
        format::{Format, Json, Writer},
        time::{FormatTime, SystemTime},
    },
    registry::LookupSpan,
};

/// Formats the message followed by `key=value` pairs, and quotes values where necessary.
pub(super) struct TextFields;

/// Formats JSON with the time under two keys: `time` as in the access log, and `timestamp` for compatibility.
pub(super) struct TimestampedJsonFormat(pub(super) Format<Json, ()>);

struct FieldVisitor<'a> {
    writer: Writer<'a>,
    is_empty: bool,
    result: fmt::Result,
}

impl<'writer> FormatFields<'writer> for TextFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut pairs = FieldVisitor { writer, is_empty: true, result: Ok(()) };
        fields.record(&mut pairs);
        pairs.result
    }
}

impl Visit for FieldVisitor<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if self.result.is_ok() {
            self.result = self.write(field.name(), value);
        }
    }
}

impl FieldVisitor<'_> {
    fn write(&mut self, name: &str, value: &str) -> fmt::Result {
        if !mem::take(&mut self.is_empty) {
            self.writer.write_char(' ')?;
        }
        if name == "message" {
            return value.chars().try_for_each(|character| match character.is_control() {
                true => write!(self.writer, "{}", character.escape_debug()),
                false => self.writer.write_char(character),
            });
        }
        let [italic, dimmed, plain] =
            if self.writer.has_ansi_escapes() { ["\x1b[3m", "\x1b[2m", "\x1b[0m"] } else { [""; 3] };
        write!(self.writer, "{italic}{name}{plain}{dimmed}={plain}")?;
        let quoted = format!("{value:?}");
        let is_word = !value.is_empty() && !value.contains(' ') && quoted.len() == value.len() + 2;
        self.writer.write_str(if is_word { value } else { &quoted })
    }
}

impl<S, N> FormatEvent<S, N> for TimestampedJsonFormat
where
    S: Subscriber + for<'lookup> LookupSpan<'lookup>,
    N: for<'writer> FormatFields<'writer> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut object = String::new();
        self.0.format_event(context, Writer::new(&mut object), event)?;
        let mut time = String::new();
        SystemTime.format_time(&mut Writer::new(&mut time))?;
        write!(writer, r#"{{"time":"{time}","timestamp":"{time}",{}"#, object.trim_start_matches('{'))
    }
}
