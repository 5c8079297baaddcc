//! Text files that end with a checksum line, so that people can read them and damage is detected.

/// Returns `text` followed by a line with its checksum.
pub(super) fn append_checksum_line(text: &str) -> String {
    format!("{text}\nchecksum {:08x}\n", crc32c::crc32c(text.as_bytes()))
}

/// Verifies and removes the checksum line that [`append_checksum_line`] added. The error describes the damage.
pub(super) fn verify_checksum_line(bytes: &[u8]) -> Result<&str, String> {
    let text = str::from_utf8(bytes).map_err(|error| error.to_string())?;
    let (text, checksum) = text
        .strip_suffix('\n')
        .and_then(|text| text.rsplit_once("\nchecksum "))
        .ok_or_else(|| "it does not end in its checksum".to_owned())?;
    match checksum == format!("{:08x}", crc32c::crc32c(text.as_bytes())) {
        true => Ok(text),
        false => Err("its checksum does not match".to_owned()),
    }
}
