//! Calendar hours, days and months in UTC.

use serde::{Deserialize, Serialize};
use time::{Date, Month, OffsetDateTime};

const HOUR_MS: u64 = 3_600_000;
const HOURS_PER_DAY: u32 = 24;
const EPOCH: Date = OffsetDateTime::UNIX_EPOCH.date();

/// The number of whole hours since the Unix epoch. Every period consists of whole hours.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Hour(u32);

/// The length of a [`Period`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PeriodUnit {
    /// A calendar hour.
    Hour,
    /// A calendar day.
    Day,
    /// A calendar month.
    Month,
}

/// One calendar hour, day or month in UTC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Period {
    pub(crate) unit: PeriodUnit,
    /// The number of periods between the Unix epoch and this period.
    pub(crate) number: u32,
}

impl Hour {
    pub(crate) const MIN: Self = Self(0);
    pub(crate) const MAX: Self = Self(u32::MAX);

    pub(crate) fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// Returns the hour that contains a Unix time.
    #[must_use]
    pub fn at(unix_ms: u64) -> Self {
        Self(u32::try_from(unix_ms / HOUR_MS).unwrap_or(u32::MAX))
    }

    /// Returns the period that contains this hour.
    #[must_use]
    pub fn period(self, unit: PeriodUnit) -> Period {
        let day = self.0 / HOURS_PER_DAY;
        let number = match unit {
            PeriodUnit::Hour => self.0,
            PeriodUnit::Day => day,
            PeriodUnit::Month => {
                let date =
                    Date::from_julian_day(EPOCH.to_julian_day() + day.cast_signed()).unwrap_or(Date::MAX);
                date.year().abs_diff(EPOCH.year()) * 12 + u32::from(u8::from(date.month())) - 1
            }
        };
        Period { unit, number }
    }
}

impl PeriodUnit {
    pub(crate) const ALL: [Self; 3] = [Self::Hour, Self::Day, Self::Month];
}

impl Period {
    /// Returns the length of the period.
    #[must_use]
    pub fn unit(self) -> PeriodUnit {
        self.unit
    }

    /// Returns the Unix time at which the period begins.
    #[must_use]
    pub fn start_ms(self) -> u64 {
        let day = match self.unit {
            PeriodUnit::Hour => return u64::from(self.number) * HOUR_MS,
            PeriodUnit::Day => self.number,
            PeriodUnit::Month => {
                let year = EPOCH.year() + (self.number / 12).cast_signed();
                let month = Month::January.nth_next((self.number % 12) as u8);
                let date = Date::from_calendar_date(year, month, 1).unwrap_or(Date::MAX);
                date.to_julian_day().abs_diff(EPOCH.to_julian_day())
            }
        };
        u64::from(day) * u64::from(HOURS_PER_DAY) * HOUR_MS
    }

    /// Returns the Unix time at which the next period begins.
    #[must_use]
    pub fn end_ms(self) -> u64 {
        self.next().start_ms()
    }

    pub(crate) fn next(self) -> Self {
        Self { number: self.number.saturating_add(1), ..self }
    }

    pub(crate) fn first_hour(self) -> Hour {
        Hour::at(self.start_ms())
    }

    /// Returns the period that lies `count` periods before this one.
    #[must_use]
    pub fn earlier(self, count: u32) -> Self {
        Self { number: self.number.saturating_sub(count), ..self }
    }
}
