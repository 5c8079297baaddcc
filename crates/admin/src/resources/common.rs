//! Checks and formats that several resources share.

pub(crate) mod required_format;
pub(crate) mod state_growth;
pub(crate) mod time;
