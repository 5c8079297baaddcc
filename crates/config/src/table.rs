//! The `section!` macro, which derives a section's parser, JSON Schema and redaction rules from one table.
//!
//! A section is declared as the struct that it is read into. Each key has a description, a type, a secrecy
//! level, a parser from `kind`, and an optional default:
//!
//! ```text
//! section! {
//!     /// How long each step of a request may take.
//!     pub struct Timeouts: Default => TimeoutsSpec {
//!         /// Timeout for connecting to an endpoint.
//!         connect: Duration = open(TIMEOUT).or("2s"),
//!     }
//! }
//! ```
//!
//! `=> NAME` also generates a spec type, with which programs build the section; export it from `spec.rs`. The type of a spec field
//! follows from the parsed type. If that is impossible, state it with `as`: `balance: Balance as Option<String> = …`. Fields that have
//! no key of their own follow in an `also { … }` block. A new spec type needs `#[non_exhaustive]` after its name.
//!
//! Every key must state its secrecy, because only constructors such as [`open`] and [`secret`] turn a
//! parser into a [`Rule`].

use super::{
    field::{Field, Section},
    key::{Key, Secrecy},
    kind::{ValueParser, ValueSchema, scalar_node},
    problem::Report,
    yaml,
};

pub use super::{
    kind::Table,
    spec_value::{Map, Shorthand, Size},
};

/// A row of a `section!` table, which describes a key and parses it into `T`.
pub trait Rule<T> {
    /// Returns the key's metadata, or `None` for a field derived from another key.
    fn key(&self, name: &'static str, about: &str) -> Option<Key>;

    /// Parses the value. Returns `None` if a required key is missing or invalid.
    fn read(&self, section: &Section<'_>, name: &str) -> Option<T>;
}

/// The parsing rule for an optional configuration key.
#[derive(Clone, Copy)]
pub struct OptionalKey<K> {
    kind: K,
    secrecy: Secrecy,
}

/// The parsing rule for a required configuration key. If the key is missing, its whole section fails to
/// parse.
pub struct RequiredKey<K> {
    key: OptionalKey<K>,
    suggestion: &'static str,
}

/// A required key whose absence is reported but does not fail the section, so that references to the section
/// cause no further errors.
pub struct NonFatalRequiredKey<K>(RequiredKey<K>);

/// The parsing rule for a configuration key with a default value.
pub struct KeyWithDefault<K> {
    key: OptionalKey<K>,
    default: &'static str,
}

/// A key that defaults to the `Default` value of its type.
pub struct KeyWithEmptyDefault<K>(OptionalKey<K>);

/// A struct field without a configuration key of its own. It parses another field's key, but has a different
/// default.
pub struct DerivedField<K, T> {
    key: &'static str,
    kind: K,
    default: T,
}

/// A struct field without a configuration key, which is filled in after its section has been parsed.
pub struct ComputedField;

impl<T: Default> Rule<T> for ComputedField {
    fn key(&self, _: &'static str, _: &str) -> Option<Key> {
        None
    }

    fn read(&self, _: &Section<'_>, _: &str) -> Option<T> {
        Some(T::default())
    }
}

/// Declares a key whose value is not redacted. Nested keys have their own rules.
pub const fn open<K>(kind: K) -> OptionalKey<K> {
    OptionalKey { kind, secrecy: Secrecy::Open }
}

/// Declares a key whose value is redacted for non-administrators.
pub const fn secret<K>(kind: K) -> OptionalKey<K> {
    OptionalKey { kind, secrecy: Secrecy::Secret }
}

/// Declares a key whose URL query string is redacted.
pub const fn secret_query<K>(kind: K) -> OptionalKey<K> {
    OptionalKey { kind, secrecy: Secrecy::Query }
}

/// Declares a mapping of headers or parameters, in which values are redacted if their names suggest a
/// credential.
pub const fn secret_fields<K>(kind: K) -> OptionalKey<K> {
    OptionalKey { kind, secrecy: Secrecy::Fields }
}

/// Declares a struct field that takes its value from another field's configuration key, `key`, but has its
/// own default.
pub const fn derived_from_key<K, T>(key: &'static str, kind: K, default: T) -> DerivedField<K, T> {
    DerivedField { key, kind, default }
}

impl<K: ValueSchema> OptionalKey<K> {
    /// Sets the default value, as YAML text.
    pub const fn or(self, default: &'static str) -> KeyWithDefault<K> {
        KeyWithDefault { key: self, default }
    }

    /// Uses the type's `Default` value if the key is absent.
    pub const fn or_empty(self) -> KeyWithEmptyDefault<K> {
        KeyWithEmptyDefault(self)
    }

    /// Makes the key required. `suggestion` is shown if it is missing.
    pub const fn required(self, suggestion: &'static str) -> RequiredKey<K> {
        RequiredKey { key: self, suggestion }
    }

    fn metadata(&self, name: &'static str, about: &str) -> Key {
        Key {
            name: name.trim_start_matches("r#"),
            about: about.trim().to_owned(),
            secrecy: self.secrecy,
            default: None,
            is_required: false,
            schema: self.kind.schema(),
            inside: self.kind.nested_keys(),
        }
    }
}

impl<K> RequiredKey<K> {
    /// Still reports a missing key, but yields `None` instead of failing the section.
    pub const fn or_none(self) -> NonFatalRequiredKey<K> {
        NonFatalRequiredKey(self)
    }
}

fn field<'a, 's>(section: &'s Section<'a>, name: &str) -> Option<&'s Field<'a>> {
    section.get(name.strip_prefix("r#").unwrap_or(name))
}

impl<T, K: ValueParser<T>> Rule<Option<T>> for OptionalKey<K> {
    fn key(&self, name: &'static str, about: &str) -> Option<Key> {
        Some(self.metadata(name, about))
    }

    fn read(&self, section: &Section<'_>, name: &str) -> Option<Option<T>> {
        Some(field(section, name).and_then(|field| self.kind.read(field)))
    }
}

impl<T, K: ValueParser<T>> Rule<T> for RequiredKey<K> {
    fn key(&self, name: &'static str, about: &str) -> Option<Key> {
        Some(Key { is_required: true, ..self.key.metadata(name, about) })
    }

    fn read(&self, section: &Section<'_>, name: &str) -> Option<T> {
        if let Some(field) = field(section, name) {
            return self.key.kind.read(field);
        }
        let problem = format!("`{}` is missing", name.trim_start_matches("r#"));
        section.field.problem(problem, Some(self.suggestion.to_owned()));
        None
    }
}

impl<T, K: ValueParser<T>> Rule<Option<T>> for NonFatalRequiredKey<K> {
    fn key(&self, name: &'static str, about: &str) -> Option<Key> {
        self.0.key(name, about)
    }

    fn read(&self, section: &Section<'_>, name: &str) -> Option<Option<T>> {
        Some(self.0.read(section, name))
    }
}

impl<K> KeyWithDefault<K> {
    fn default<T>(&self, name: &str) -> T
    where
        K: ValueParser<T>,
    {
        let node = match self.default.starts_with('[') {
            true => yaml::parse(self.default).ok().flatten().expect("a default is YAML"),
            false => scalar_node(self.default),
        };
        let report = Report::default();
        let value = self.key.kind.read(&Field { node: &node, path: String::new(), report: &report });
        value.unwrap_or_else(|| panic!("the default of `{name}` is not valid: {report:?}"))
    }
}

impl<T, K: ValueParser<T>> Rule<T> for KeyWithDefault<K> {
    fn key(&self, name: &'static str, about: &str) -> Option<Key> {
        // Parse the default now, so that any test that uses the table detects an invalid default.
        let _: T = self.default(name);
        Some(Key { default: Some(self.default), ..self.key.metadata(name, about) })
    }

    fn read(&self, section: &Section<'_>, name: &str) -> Option<T> {
        let given = field(section, name).and_then(|field| self.key.kind.read(field));
        Some(given.unwrap_or_else(|| self.default(name)))
    }
}

impl<T: Default, K: ValueParser<T>> Rule<T> for KeyWithEmptyDefault<K> {
    fn key(&self, name: &'static str, about: &str) -> Option<Key> {
        Some(self.0.metadata(name, about))
    }

    fn read(&self, section: &Section<'_>, name: &str) -> Option<T> {
        Some(field(section, name).and_then(|field| self.0.kind.read(field)).unwrap_or_default())
    }
}

impl<T: Clone, K: ValueParser<T>> Rule<T> for DerivedField<K, T> {
    fn key(&self, _: &'static str, _: &str) -> Option<Key> {
        None
    }

    fn read(&self, section: &Section<'_>, _: &str) -> Option<T> {
        // Parse into a throwaway report, because another struct field parses the same key and already reports
        // its errors.
        let report = Report::default();
        let value = section.get(self.key).and_then(|field| {
            self.kind.read(&Field { node: field.node, path: String::new(), report: &report })
        });
        Some(value.unwrap_or_else(|| self.default.clone()))
    }
}

/// Declares a section's struct, the table of its keys and, optionally, its spec type.
macro_rules! section {
    (@field $Type:ty) => { <$Type as $crate::spec_value::HasSpec>::Field };
    (@field $Type:ty as $Field:ty) => { $Field };
    ($(#[doc = $about:literal])+ $visible:vis struct $Section:ident $(: $Default:ident)? => $Spec:ident $(#[$spec_attribute:meta])? {
        $($(#[doc = $line:literal])+ $key:ident: $Type:ty $(as $Field:ty)? = $rule:expr,)+
    } $(also { $($derived:tt)+ })?) => {
        section! {
            $(#[doc = $about])+ $visible struct $Section $(: $Default)? {
                $($(#[doc = $line])+ $key: $Type = $rule,)+ $($($derived)+)?
            }
        }

        $(#[doc = $about])+
        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        $(#[$spec_attribute])?
        pub struct $Spec {
            $($(#[doc = $line])+ pub $key: section!(@field $Type $(as $Field)?),)+
        }

        impl $crate::spec_value::HasSpec for $Section {
            type Item = $Spec;
            type Field = Option<$Spec>;
        }

        impl $crate::spec_value::ToYaml for $Spec {
            fn to_value(&self) -> $crate::yaml::Value {
                $crate::spec_value::section_value(&[$((stringify!($key), &self.$key)),+])
            }
        }
    };
    ($(#[doc = $about:literal])+ $visible:vis struct $Section:ident $(: $Default:ident)? {
        $($(#[doc = $line:literal])+ $key:ident: $Type:ty = $rule:expr,)+
    }) => {
        $(#[doc = $about])+
        #[derive(Debug, Clone, PartialEq, Eq)]
        $visible struct $Section {
            $($(#[doc = $line])+ pub $key: $Type,)+
        }

        impl $crate::table::Table for $Section {
            fn keys() -> &'static [$crate::key::Key] {
                static SECTION_KEYS: std::sync::LazyLock<Vec<$crate::key::Key>> = std::sync::LazyLock::new(|| {
                    let keys = [$($crate::table::Rule::<$Type>::key(
                        &$rule,
                        stringify!($key),
                        concat!($($line),+),
                    )),+];
                    keys.into_iter().flatten().collect()
                });
                &SECTION_KEYS
            }

            fn read(section: &$crate::field::Section<'_>) -> Option<Self> {
                // Parse every key before returning, so that all problems are reported.
                struct Partial { $($key: Option<$Type>,)+ }
                let partial = Partial {
                    $($key: $crate::table::Rule::read(&$rule, section, stringify!($key)),)+
                };
                Some(Self { $($key: partial.$key?,)+ })
            }
        }

        $(impl $Default for $Section {
            fn default() -> Self {
                static DEFAULTS: std::sync::LazyLock<$Section> = std::sync::LazyLock::new($crate::table::Table::empty);
                DEFAULTS.clone()
            }
        })?
    };
}

pub(crate) use section;
