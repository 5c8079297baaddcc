//! Follows the keys that lead to each value of a request, and looks them up in the table of `api`.

use super::{api, json::Item, key::fold_case};

/// A longer key is in no table, even if all its characters are escaped.
const KEY_BYTES_MAX: usize = 192;

/// The meaning of a string that the gateway must check, and may have to replace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReferenceKind {
    /// The name of a model, such as a fallback or the model of a tool.
    Model,
    /// The id of the stored response that the request continues.
    ContinuedId,
    /// The id of a stored response that the request refers to without continuing it.
    MentionedId,
}

#[derive(Debug, Default)]
pub(super) struct Place {
    /// The keys in lower case, each after a dot.
    keys: Vec<u8>,
    /// The length of `keys` at each depth.
    lengths: Vec<usize>,
}

fn is_among(keys: &[u8], places: &[&str]) -> bool {
    places.iter().any(|place| place.as_bytes() == keys)
}

impl Place {
    /// Moves to the next item of `body`. Keys are read as the most lenient server reads them.
    pub(super) fn move_to(&mut self, item: &Item<'_>, body: &[u8]) {
        self.lengths.truncate(item.depth - 1);
        self.keys.truncate(self.lengths.last().copied().unwrap_or(0));
        if let quoted @ [_, key @ .., _] = &body[item.key_range.clone()] {
            self.keys.push(b'.');
            if key.len() > KEY_BYTES_MAX {
                self.keys.push(b'?');
            } else if key.is_ascii() && !key.contains(&b'\\') {
                self.keys.extend(key.iter().map(u8::to_ascii_lowercase));
            } else {
                self.keys
                    .extend(fold_case(&serde_json::from_slice::<String>(quoted).unwrap_or_default()).bytes());
            }
        }
        self.lengths.push(self.keys.len());
    }

    fn name(&self) -> &[u8] {
        self.keys.get(1..).unwrap_or_default()
    }

    pub(super) fn is_in(&self, places: &[&str]) -> bool {
        is_among(self.name(), places)
    }

    pub(super) fn reference_kind(&self) -> Option<ReferenceKind> {
        let mut tools =
            api::TOOL_MODEL_PLACES.iter().filter_map(|end| self.name().strip_suffix(end.as_bytes()));
        if self.is_in(&api::MODEL_PLACES) || tools.any(|tool| is_among(tool, &api::TOOL_PLACES)) {
            Some(ReferenceKind::Model)
        } else if self.is_in(&api::CONTINUED_ID_PLACES) {
            Some(ReferenceKind::ContinuedId)
        } else {
            self.is_in(&api::MENTIONED_ID_PLACES).then_some(ReferenceKind::MentionedId)
        }
    }

    pub(super) fn may_embed_media(&self) -> bool {
        self.keys
            .rsplit(|byte| *byte == b'.')
            .next()
            .is_some_and(|key| is_among(key, &api::EMBEDDED_MEDIA_KEYS))
    }

    pub(super) fn may_link_media(&self) -> bool {
        api::LINKED_MEDIA_PLACES.iter().any(|end| self.keys.ends_with(end.as_bytes()))
    }
}
