//! Parses a YAML or JSON file into a tree, and interprets the values as etcd does.
//!
//! Aliases (`*name`) and merge keys (`<<`) are resolved. If an object has the same key twice, the
//! later value wins, even if that value comes from a merge. Only the first YAML document in the
//! file is used.

mod encoding;
mod error;
mod events;
mod scalar;

use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;

use error::Problem;
pub(super) use error::{Position, YamlError};
use events::{Event, EventKind, Parser};
pub(super) use scalar::{Meaning, Scalar, parse_switch};

/// Maximum nesting depth of lists and objects. They are parsed and dropped recursively, so
/// unlimited nesting could overflow the stack.
const LEVELS_MAX: usize = 100;

/// A value in the tree. An alias shares the node of its anchor instead of copying it, so aliases
/// cannot make the tree grow exponentially.
pub(super) struct Node {
    pub(super) content: Content,
    pub(super) position: Position,
    /// Number of levels of values nested below this node; 0 for a scalar.
    height: usize,
}

pub(super) enum Content {
    Scalar(Scalar),
    List(Vec<Rc<Node>>),
    Object(Object),
}

type Object = BTreeMap<String, Rc<Node>>;

impl Node {
    pub(super) fn is_null(&self) -> bool {
        matches!(self.content, Content::Scalar(Scalar { meaning: Meaning::Null, .. }))
    }
}

/// A parsed YAML or JSON file.
pub(super) struct Document {
    /// The top-level value; `None` for an empty file.
    pub(super) root: Option<Rc<Node>>,
    /// Where the ignored content starts, if the file has content after its first YAML document.
    pub(super) ignored: Option<Position>,
}

/// Parses the first YAML document in the bytes of a file.
pub(super) fn parse(bytes: &[u8]) -> Result<Document, YamlError> {
    let text = encoding::decode(bytes)?;
    let mut reader = Reader { parser: Parser::new(&text), anchors: HashMap::new() };
    let root = reader.next_node(0)?;
    // Skip the event that ends the first document.
    reader.parser.next_event()?;
    Ok(Document { root, ignored: reader.find_further_document()? })
}

struct Reader<'a> {
    parser: Parser<'a>,
    anchors: HashMap<String, Rc<Node>>,
}

impl Reader<'_> {
    /// Parses the next value, including all values nested in it. Returns `None` at the end of the
    /// enclosing list, object or document.
    fn next_node(&mut self, depth: usize) -> Result<Option<Rc<Node>>, YamlError> {
        let Event { kind, anchor, position } = self.parser.next_event()?;
        if depth > LEVELS_MAX {
            return Err(Problem::TooDeep.at(position));
        }
        let (content, height) = match kind {
            EventKind::End | EventKind::StreamEnd => return Ok(None),
            EventKind::DocumentStart => return self.next_node(depth),
            EventKind::Alias(name) => {
                return match self.anchors.get(&name) {
                    Some(node) if node.height > LEVELS_MAX => Err(Problem::TooDeep.at(position)),
                    Some(node) => Ok(Some(Rc::clone(node))),
                    None => Err(Problem::UnknownAnchor(name).at(position)),
                };
            }
            EventKind::Scalar { text, tag, is_plain } => {
                let scalar = Scalar::new(text, tag.as_deref(), is_plain);
                (Content::Scalar(scalar.map_err(|problem| problem.at(position))?), 0)
            }
            EventKind::SequenceStart | EventKind::MappingStart => {
                let mut children = Vec::new();
                while let Some(child) = self.next_node(depth + 1)? {
                    children.push(child);
                }
                let height = children.iter().map(|child| child.height + 1).max().unwrap_or(0);
                match kind {
                    EventKind::SequenceStart => (Content::List(children), height),
                    _ => (Content::Object(build_object(&children)?), height),
                }
            }
        };
        let node = Rc::new(Node { content, position, height });
        // If several anchors have the same name, the last anchor in the file wins. Insertion order
        // cannot decide this: a nested anchor comes later in the file than its parent, but is
        // inserted earlier. So compare the positions.
        if let Some(name) = anchor
            && self.anchors.get(&name).is_none_or(|other| other.position < position)
        {
            self.anchors.insert(name, Rc::clone(&node));
        }
        Ok(Some(node))
    }

    /// Looks for content after the first YAML document, and returns the position where that content
    /// starts. Empty documents do not count as content.
    fn find_further_document(&mut self) -> Result<Option<Position>, YamlError> {
        // A line that is indented less than the first line ends the document early. etcd silently
        // drops the remaining text, whereas castd reports an error.
        self.parser.next_event().map_err(|error| Problem::TrailingText.at(error.position))?;
        loop {
            match self.parser.next_event() {
                Ok(Event { kind, position, .. }) => match kind {
                    EventKind::StreamEnd => return Ok(None),
                    EventKind::DocumentStart | EventKind::End => {}
                    EventKind::Scalar { text, .. } if text.is_empty() => {}
                    _ => return Ok(Some(position)),
                },
                Err(error) => return Ok(Some(error.position)),
            }
        }
    }
}

/// Builds an object from nodes that alternate between key and value.
fn build_object(keys_and_values: &[Rc<Node>]) -> Result<Object, YamlError> {
    let mut object = Object::new();
    let (pairs, _) = keys_and_values.as_chunks::<2>();
    for [key, value] in pairs {
        match &key.content {
            Content::Scalar(key) if key.meaning == Meaning::Merge => object.extend(merged(value)?),
            Content::Scalar(key) => {
                object.insert(key.text.clone(), Rc::clone(value));
            }
            _ => return Err(Problem::ComplexKey.at(key.position)),
        }
    }
    Ok(object)
}

/// Returns the entries that the merge key `<<` adds for `value`, which is an object or a list of
/// objects. If several objects have the same key, the first object wins.
fn merged(value: &Rc<Node>) -> Result<Object, YamlError> {
    let sources = match &value.content {
        Content::List(items) => items.as_slice(),
        _ => std::slice::from_ref(value),
    };
    let mut all = Object::new();
    for source in sources {
        let Content::Object(object) = &source.content else {
            return Err(Problem::Merge.at(source.position));
        };
        for (key, value) in object {
            all.entry(key.clone()).or_insert_with(|| Rc::clone(value));
        }
    }
    Ok(all)
}
