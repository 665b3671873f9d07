//! Parses a YAML or JSON file into a tree, as etcd does.
//!
//! If an object has the same key twice, the later value wins, even if that value comes from a merge
//! key (`<<`). Only the first YAML document in the file is used.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;
use serde::de::{self, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{DuplicateKeyPolicy, Location, MergeKeyPolicy, NonFiniteFloatPolicy, Spanned};

/// A position in a file. Lines and columns are counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    line: u64,
    column: u64,
}

impl From<Location> for Position {
    fn from(location: Location) -> Self {
        Self { line: location.line(), column: location.column() }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {} column {}", self.line, self.column)
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum YamlError {
    #[error("the file is not UTF-8, or UTF-16 with a byte order mark: invalid character at {0}")]
    Encoding(Position),
    #[error(transparent)]
    Syntax(Box<serde_saphyr::Error>),
    #[error("text after the end of the settings, check the indentation and the brackets: {0}")]
    TrailingText(Box<serde_saphyr::Error>),
}

/// A value, and its place in the file.
pub(super) type Node = Spanned<Content>;

pub(super) enum Content {
    Null,
    Bool(bool),
    Integer(i128),
    Float(f64),
    Text(String),
    List(Vec<Node>),
    Object(BTreeMap<String, Node>),
}

pub(super) struct Document {
    text: String,
    /// The top-level value; `None` for an empty file.
    pub(super) root: Option<Node>,
    /// Where the second YAML document starts.
    pub(super) ignored: Option<Position>,
}

impl Document {
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, YamlError> {
        let text = decode(bytes)?;
        let options = serde_saphyr::options! {
            // The library would let an object's own key win over a later merge key.
            duplicate_keys: DuplicateKeyPolicy::PassThrough,
            merge_keys: MergeKeyPolicy::AsOrdinary,
            legacy_octal_numbers: true,
            non_finite_float_policy: NonFiniteFloatPolicy::PassThrough,
            with_snippet: false,
        };
        let mut reader = text.as_bytes();
        let mut documents = serde_saphyr::read_with_options::<_, Node>(&mut reader, options);
        let root = documents.next().transpose().map_err(|error| YamlError::Syntax(error.into()))?;
        // A line that is indented less than the first line ends the document early. etcd silently
        // drops the remaining text.
        let further =
            documents.next().transpose().map_err(|error| YamlError::TrailingText(error.into()))?;
        drop(documents);
        Ok(Self { text, root, ignored: further.map(|node| node.defined.into()) })
    }

    /// The text of a string, or another scalar as it is written in the file.
    pub(super) fn spelling(&self, node: &Node) -> String {
        if let Content::Text(text) = &node.value {
            return text.clone();
        }
        let span = node.defined.span();
        self.text.chars().skip(span.offset() as usize).take(span.len() as usize).collect()
    }
}

fn decode(bytes: &[u8]) -> Result<String, YamlError> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    // etcd reads YAML 1.1. There U+0085 ends a line too, and a line inside brackets may begin with a tab.
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    let text = text.replace(['\r', '\u{85}'], "\n").replace("\n\t", "\n        ");
    let invalid = if has_errors { char::REPLACEMENT_CHARACTER } else { '\0' };
    for (line, number) in text.lines().zip(1..) {
        if let Some(index) = line.chars().position(|character| character == invalid) {
            return Err(YamlError::Encoding(Position { line: number, column: index as u64 + 1 }));
        }
    }
    Ok(text)
}

impl<'de> Deserialize<'de> for Content {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ContentVisitor)
    }
}

struct ContentVisitor;

impl<'de> Visitor<'de> for ContentVisitor {
    type Value = Content;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Content, E> {
        Ok(Content::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Content, E> {
        Ok(Content::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Content, E> {
        Ok(Content::Integer(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Content, E> {
        Ok(Content::Integer(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Content, E> {
        Ok(Content::Float(value))
    }

    fn visit_str<E>(self, value: &str) -> Result<Content, E> {
        Ok(Content::Text(value.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Content, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        Ok(Content::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Content, A::Error> {
        let mut object = BTreeMap::new();
        while let Some((key, node)) = entries.next_entry::<String, Node>()? {
            if key != "<<" {
                object.insert(key, node);
                continue;
            }
            let sources = match node.value {
                Content::List(items) => items,
                _ => vec![node],
            };
            // Among merged objects, the first one wins.
            for source in sources.into_iter().rev() {
                let Content::Object(merged) = source.value else {
                    return Err(de::Error::custom(
                        "the merge key << needs an object or a list of objects",
                    ));
                };
                object.extend(merged);
            }
        }
        Ok(Content::Object(object))
    }
}
