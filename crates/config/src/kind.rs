//! What a key may hold: how it is read, and how the JSON Schema describes it, side by side.
//!
//! Invariant: whatever a kind reads, its schema takes. Neighbours: the tables of `document` and `node_file` name these;
//! `field` reads single values.

use std::{collections::BTreeMap, marker::PhantomData, net::SocketAddr, path::PathBuf, time::Duration};

use serde_json::{Map, Value, json};

use super::{
    address,
    field::{Field, Section},
    key::{Inside, Key},
    merge,
    problem::{FileKey, Place, Refusal, Report, shown},
    yaml::{self, Node, Style},
};

/// A section that has a table of its keys.
pub trait Table: Sized {
    /// Its keys, in the order in which messages name them.
    fn keys() -> &'static [Key];

    /// Reads every key. None: one that is required is missing or wrong, which is reported as every other problem is.
    fn read(section: &Section<'_>) -> Option<Self>;

    /// A mapping with these keys.
    fn of(field: &Field<'_>) -> Option<Self> {
        Self::read(&field.section(Self::keys())?)
    }

    /// What a section without any key says.
    fn empty() -> Self {
        let (node, report) = (scalar(""), Report::default());
        let field = Field { node: &node, path: String::new(), report: &report };
        Self::read(&Section::empty(field)).expect("a section with a default has no key that is required")
    }

    /// The section in the JSON Schema.
    fn schema() -> Value {
        let property = |key: &Key| {
            let mut value = if key.is_required { key.schema.clone() } else { or_null(key.schema.clone()) };
            if let Value::Object(value) = &mut value {
                value.insert("description".into(), key.about.as_str().into());
                value.extend(key.default.map(|text| ("default".to_owned(), merge::plain(text))));
            }
            (key.name.to_owned(), value)
        };
        let properties: Map<String, Value> = Self::keys().iter().map(property).collect();
        let required: Vec<&str> =
            Self::keys().iter().filter(|key| key.is_required).map(|key| key.name).collect();
        let mut schema = json!({ "type": "object", "properties": properties, "additionalProperties": false });
        if !required.is_empty() {
            schema["required"] = json!(required);
        }
        schema
    }
}

/// What a kind holds, whatever it is read into.
pub trait Shape {
    /// As the JSON Schema says it.
    fn schema(&self) -> Value;

    /// The keys of the sections in it.
    fn inside(&self) -> Option<Inside> {
        None
    }
}

/// What a key may hold that becomes a `T`.
pub trait Kind<T>: Shape {
    /// The value, or none, and a problem is reported.
    fn read(&self, field: &Field<'_>) -> Option<T>;
}

// === numbers, durations, sizes, words ===

/// A whole number.
#[derive(Clone, Copy)]
pub struct Whole(u64, u64);

/// A whole number from `from` to `to`.
pub const fn whole(from: u64, to: u64) -> Whole {
    Whole(from, to)
}

impl Shape for Whole {
    fn schema(&self) -> Value {
        json!({ "type": "integer", "minimum": self.0, "maximum": self.1 })
    }
}

impl<T: TryFrom<u64>> Kind<T> for Whole {
    fn read(&self, field: &Field<'_>) -> Option<T> {
        field.integer(self.0, self.1).and_then(|number| T::try_from(number).ok())
    }
}

/// Bytes.
#[derive(Clone, Copy)]
pub struct Size(u64, u64);

/// `512`, `32KiB` or `10MB`, from `from` to `to` bytes.
pub const fn size(from: u64, to: u64) -> Size {
    Size(from, to)
}

impl Shape for Size {
    fn schema(&self) -> Value {
        let pattern = r"^\s*[0-9]+\s*(B|[kK]B|[MG]B|[KMG]iB)?\s*$";
        json!({ "type": ["integer", "string"], "minimum": self.0, "maximum": self.1, "pattern": pattern })
    }
}

impl<T: TryFrom<u64>> Kind<T> for Size {
    fn read(&self, field: &Field<'_>) -> Option<T> {
        field.size(self.0, self.1).and_then(|size| T::try_from(size).ok())
    }
}

/// A duration.
#[derive(Clone, Copy)]
pub struct Time(Duration, Duration);

/// `250ms`, `5s`, `1m` or `24h`, from `from` to `to`.
pub const fn time(from: Duration, to: Duration) -> Time {
    Time(from, to)
}

/// The longest of nearly all.
pub const DAY: Duration = Duration::from_secs(24 * 3600);

/// How long something may take: 0 would fail every request.
pub const TIMEOUT: Time = time(Duration::from_millis(1), DAY);

impl Shape for Time {
    fn schema(&self) -> Value {
        json!({ "type": "string", "pattern": r"^\s*([0-9]+(\.[0-9]{1,9})?\s*(ms|s|m|h))+\s*$" })
    }
}

impl Kind<Duration> for Time {
    fn read(&self, field: &Field<'_>) -> Option<Duration> {
        field.duration(self.0, self.1)
    }
}

/// One of a few words, each with what it stands for.
#[derive(Clone, Copy)]
pub struct Words<T: 'static> {
    words: &'static [(&'static str, T)],
    hint: fn(&str) -> Option<&'static str>,
}

/// One of these words.
pub const fn words<T>(words: &'static [(&'static str, T)]) -> Words<T> {
    Words { words, hint: |_| None }
}

impl<T> Words<T> {
    /// What to write in place of another word, where the most similar one is not what is meant.
    pub const fn or_hint(self, hint: fn(&str) -> Option<&'static str>) -> Self {
        Self { words: self.words, hint }
    }
}

impl<T> Shape for Words<T> {
    fn schema(&self) -> Value {
        // `502` is a word with quotes and without.
        let written = |(word, _): &(&str, T)| [Value::from(*word), merge::plain(word)];
        let mut words: Vec<Value> = self.words.iter().flat_map(written).collect();
        words.dedup();
        json!({ "enum": words })
    }
}

impl<T: Clone> Kind<T> for Words<T> {
    fn read(&self, field: &Field<'_>) -> Option<T> {
        field.word(self.words, self.hint)
    }
}

// === what is read by a function ===

/// A value that a function reads.
pub struct By<T> {
    read: fn(&Field<'_>) -> Option<T>,
    schema: fn() -> Value,
    inside: Option<fn() -> Inside>,
}

/// What `read` reads, and `schema` describes.
pub const fn by<T>(read: fn(&Field<'_>) -> Option<T>, schema: fn() -> Value) -> By<T> {
    By { read, schema, inside: None }
}

impl<T> By<T> {
    /// It may hold sections with the keys of `S`.
    pub const fn or_section<S: Table>(self) -> Self {
        Self { inside: Some(|| Inside::Section(S::keys())), ..self }
    }

    /// It holds a mapping from names to such sections.
    pub const fn or_named<S: Table>(self) -> Self {
        Self { inside: Some(|| Inside::Named(S::keys())), ..self }
    }
}

impl<T> Shape for By<T> {
    fn schema(&self) -> Value {
        (self.schema)()
    }

    fn inside(&self) -> Option<Inside> {
        self.inside.map(|inside| inside())
    }
}

impl<T> Kind<T> for By<T> {
    fn read(&self, field: &Field<'_>) -> Option<T> {
        (self.read)(field)
    }
}

/// `true` or `false`.
pub const BOOLEAN: By<bool> = by(|field| field.boolean(), || json!({ "type": "boolean" }));

/// A name that an operator chose.
pub const NAME: By<String> = by(|field| field.name().map(str::to_owned), name_schema);

/// A file that the node reads.
pub const FILE: By<PathBuf> = by(file, text_schema);

/// `host:port`.
pub const ADDRESS: By<String> = by(
    |field| accept(field, address::reach(field.scalar_as("an address such as 10.0.0.1:9000")?)),
    address_schema,
);

/// `IP:port`.
pub const LISTEN: By<SocketAddr> = by(
    |field| accept(field, address::listen(field.scalar_as("an address such as 0.0.0.0:8080")?)),
    address_schema,
);

fn file(field: &Field<'_>) -> Option<PathBuf> {
    let text = field.text_as("a path")?;
    if text.contains('\0') {
        field.problem(format!("`{}` is not a path", shown(text)), None);
        return None;
    }
    field.report.name_file(FileKey { place: field.node.place, path: field.path.clone(), file: text.into() });
    Some(PathBuf::from(text))
}

/// A value that was judged elsewhere, its refusal reported here.
pub fn accept<T>(field: &Field<'_>, result: Result<T, Refusal>) -> Option<T> {
    result.map_err(|(problem, suggestion)| field.problem(problem, suggestion)).ok()
}

// === lists, mappings, sections ===

/// A list.
#[derive(Clone, Copy)]
pub struct List<K> {
    of: &'static str,
    item: K,
    /// What is wrong with an empty one, and what to do.
    empty: Option<(&'static str, &'static str)>,
    is_unique: bool,
}

/// A list; `of` says in messages what its items are.
pub const fn list<K>(of: &'static str, item: K) -> List<K> {
    List { of, item, empty: None, is_unique: false }
}

impl<K> List<K> {
    /// It is of no use without any item: `problem` and `suggestion` are for an empty one.
    pub const fn not_empty(mut self, problem: &'static str, suggestion: &'static str) -> Self {
        self.empty = Some((problem, suggestion));
        self
    }

    /// Each item once.
    pub const fn unique(mut self) -> Self {
        self.is_unique = true;
        self
    }

    /// The items, not read yet.
    pub fn items<'a>(&self, field: &Field<'a>) -> Option<Vec<Field<'a>>> {
        let items = field.list(self.of)?;
        if let Some((problem, suggestion)) = self.empty.filter(|_| items.is_empty()) {
            field.problem(problem, Some(suggestion.to_owned()));
        }
        Some(items)
    }
}

impl<K: Shape> Shape for List<K> {
    fn schema(&self) -> Value {
        let mut schema = json!({ "type": "array", "items": self.item.schema() });
        if self.empty.is_some() {
            schema["minItems"] = 1.into();
        }
        schema
    }

    fn inside(&self) -> Option<Inside> {
        self.item.inside()
    }
}

impl<T: PartialEq, K: Kind<T>> Kind<Vec<T>> for List<K> {
    fn read(&self, field: &Field<'_>) -> Option<Vec<T>> {
        let items = self.items(field)?;
        let mut values = Vec::with_capacity(items.len());
        for item in items {
            let Some(value) = self.item.read(&item) else { continue };
            if self.is_unique && values.contains(&value) {
                let text = item.scalar().unwrap_or_default();
                item.problem(format!("`{}` is in the list already", shown(text)), Some("remove it".into()));
            } else {
                values.push(value);
            }
        }
        Some(values)
    }
}

/// A mapping from names.
#[derive(Clone, Copy)]
pub struct Named<K>(K);

/// A mapping from names that the operator chooses.
pub const fn named<K>(kind: K) -> Named<K> {
    Named(kind)
}

impl<K: Shape> Shape for Named<K> {
    fn schema(&self) -> Value {
        named_schema(&self.0.schema())
    }

    fn inside(&self) -> Option<Inside> {
        match self.0.inside() {
            Some(Inside::Section(keys)) => Some(Inside::Named(keys)),
            other => other,
        }
    }
}

impl<T, K: Kind<T>> Kind<BTreeMap<String, T>> for Named<K> {
    fn read(&self, field: &Field<'_>) -> Option<BTreeMap<String, T>> {
        let values = field.named()?.into_iter();
        Some(values.filter_map(|(name, field)| Some((name.to_owned(), self.0.read(&field)?))).collect())
    }
}

/// A section.
pub struct Inner<S, T>(fn(S, &Section<'_>) -> Option<T>, PhantomData<S>);

/// A section that is used as it is read.
pub const fn inner<S: Table>() -> Inner<S, S> {
    judged(|section, _| Some(section))
}

/// A section of which `judge` makes a `T`.
pub const fn judged<S: Table, T>(judge: fn(S, &Section<'_>) -> Option<T>) -> Inner<S, T> {
    Inner(judge, PhantomData)
}

impl<S: Table, T> Shape for Inner<S, T> {
    fn schema(&self) -> Value {
        S::schema()
    }

    fn inside(&self) -> Option<Inside> {
        Some(Inside::Section(S::keys()))
    }
}

impl<S: Table, T> Kind<T> for Inner<S, T> {
    fn read(&self, field: &Field<'_>) -> Option<T> {
        let section = field.section(S::keys())?;
        (self.0)(S::read(&section)?, &section)
    }
}

/// What is read after what it refers to.
pub struct Later<K>(K);

/// Leaves the value as it is without the key, for a reader that knows the rest of the document.
pub const fn later<K>(kind: K) -> Later<K> {
    Later(kind)
}

impl<K: Shape> Shape for Later<K> {
    fn schema(&self) -> Value {
        self.0.schema()
    }

    fn inside(&self) -> Option<Inside> {
        self.0.inside()
    }
}

impl<T: Default, K: Shape> Kind<T> for Later<K> {
    fn read(&self, _: &Field<'_>) -> Option<T> {
        Some(T::default())
    }
}

/// What an operator would have written.
pub fn scalar(text: &str) -> Node {
    Node {
        place: Place::default(),
        value: yaml::Value::Scalar { text: text.to_owned(), style: Style::Given },
    }
}

// === pieces of the schema ===

/// A key without a value is as if left out.
pub fn or_null(mut value: Value) -> Value {
    if let Some(words) = value.get_mut("enum").and_then(Value::as_array_mut) {
        words.push(Value::Null);
    } else if value.is_object() && value["type"] != "null" {
        value = either(value, json!({ "type": "null" }));
    }
    value
}

/// Values of two types: a keyword is for one type alone, so that the keywords of both can stand side by side.
pub fn either(one: Value, other: Value) -> Value {
    let (Value::Object(mut both), Value::Object(other)) = (one, other) else { return Value::Bool(true) };
    let types = [both.remove("type"), other.get("type").cloned()].into_iter().flatten();
    let types: Vec<Value> =
        types.flat_map(|kind| kind.as_array().cloned().unwrap_or_else(|| vec![kind])).collect();
    both.extend(other);
    both.insert("type".to_owned(), types.into());
    both.into()
}

/// A name that an operator chose.
pub fn name_schema() -> Value {
    json!({ "type": "string", "pattern": "^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$" })
}

/// A mapping from names that an operator chose.
pub fn named_schema(value: &Value) -> Value {
    json!({ "type": "object", "propertyNames": name_schema(), "additionalProperties": value })
}

/// Text that is not empty.
pub fn text_schema() -> Value {
    json!({ "type": "string", "pattern": r"\S" })
}

/// Text that may look like a number.
pub fn any_text_schema() -> Value {
    json!({ "type": ["string", "number", "boolean"], "pattern": r"\S" })
}

/// Texts by any text.
pub fn texts_schema() -> Value {
    json!({ "type": "object", "additionalProperties": text_schema() })
}

/// A path, perhaps with a query.
pub fn path_schema() -> Value {
    json!({ "type": "string", "pattern": "^/" })
}

/// `host:port`.
pub fn address_schema() -> Value {
    json!({ "type": "string", "pattern": ":[0-9]+$" })
}
