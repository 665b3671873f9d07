//! A safe interface to the parser of libyaml, from which etcd's parser descends. The serde
//! libraries on top of libyaml hide tags and quotes, on which the meaning of a value depends.

use std::ffi::CStr;
use std::marker::PhantomData;
use std::mem::MaybeUninit;

#[expect(clippy::unsafe_removed_from_name, reason = "each call is in an unsafe block")]
use unsafe_libyaml as sys;

use super::error::{Position, Problem, YamlError};

pub(super) enum EventKind {
    StreamEnd,
    DocumentStart,
    SequenceStart,
    MappingStart,
    /// The end of a document, a sequence or a mapping.
    End,
    Alias(String),
    Scalar {
        text: String,
        tag: Option<String>,
        is_plain: bool,
    },
}

pub(super) struct Event {
    pub(super) kind: EventKind,
    pub(super) anchor: Option<String>,
    pub(super) position: Position,
}

pub(super) struct Parser<'a> {
    /// Owned. Not a `Box`, because the parser points to itself.
    raw: *mut sys::yaml_parser_t,
    text: PhantomData<&'a str>,
}

impl<'a> Parser<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        let raw = Box::into_raw(Box::<sys::yaml_parser_t>::new_uninit()).cast();
        // SAFETY: `raw` is allocated until the drop, and `text` is borrowed for as long.
        unsafe {
            assert!(sys::yaml_parser_initialize(raw).ok, "it only allocates");
            sys::yaml_parser_set_input_string(raw, text.as_ptr(), text.len() as u64);
        }
        Self { raw, text: PhantomData }
    }

    /// The next event; `StreamEnd` after the end and after an error.
    pub(super) fn next_event(&mut self) -> Result<Event, YamlError> {
        let mut raw = MaybeUninit::<sys::yaml_event_t>::uninit();
        // SAFETY: the parser is initialized. It either initializes the event, which is deleted
        // after its last use, or sets `problem` to a static C string.
        let event = unsafe {
            if !sys::yaml_parser_parse(self.raw, raw.as_mut_ptr()).ok {
                let parser = &*self.raw;
                let problem = copy_string(parser.problem.cast()).unwrap_or_default();
                return Err(Problem::Syntax(problem).at(position(parser.problem_mark)));
            }
            let event = copy_event(raw.assume_init_ref());
            sys::yaml_event_delete(raw.as_mut_ptr());
            event
        };
        match event {
            Some(event) => Ok(event),
            None => self.next_event(),
        }
    }
}

impl Drop for Parser<'_> {
    fn drop(&mut self) {
        // SAFETY: `new` has allocated `raw` as a box and initialized it.
        unsafe {
            sys::yaml_parser_delete(self.raw);
            drop(Box::from_raw(self.raw));
        }
    }
}

fn position(mark: sys::yaml_mark_t) -> Position {
    Position { line: mark.line + 1, column: mark.column + 1 }
}

/// Returns `None` for the start of the stream.
///
/// # Safety
/// The event must come from the parser, and must not be deleted.
unsafe fn copy_event(event: &sys::yaml_event_t) -> Option<Event> {
    // SAFETY: the type says which field of the union is set, and the event owns its strings.
    let (kind, anchor) = unsafe {
        match event.type_ {
            sys::YAML_STREAM_START_EVENT => return None,
            sys::YAML_STREAM_END_EVENT | sys::YAML_NO_EVENT => (EventKind::StreamEnd, None),
            sys::YAML_DOCUMENT_START_EVENT => (EventKind::DocumentStart, None),
            sys::YAML_SEQUENCE_START_EVENT => {
                (EventKind::SequenceStart, copy_string(event.data.sequence_start.anchor))
            }
            sys::YAML_MAPPING_START_EVENT => {
                (EventKind::MappingStart, copy_string(event.data.mapping_start.anchor))
            }
            sys::YAML_ALIAS_EVENT => {
                (EventKind::Alias(copy_string(event.data.alias.anchor).unwrap_or_default()), None)
            }
            sys::YAML_SCALAR_EVENT => {
                let scalar = event.data.scalar;
                let bytes = std::slice::from_raw_parts(scalar.value, scalar.length as usize);
                let text = String::from_utf8_lossy(bytes).into_owned();
                let tag = copy_string(scalar.tag);
                let is_plain = scalar.plain_implicit;
                (EventKind::Scalar { text, tag, is_plain }, copy_string(scalar.anchor))
            }
            _ => (EventKind::End, None),
        }
    };
    Some(Event { kind, anchor, position: position(event.start_mark) })
}

/// # Safety
/// `text` must be null or a C string.
unsafe fn copy_string(text: *const u8) -> Option<String> {
    // SAFETY: promised by the caller.
    (!text.is_null()).then(|| unsafe { CStr::from_ptr(text.cast()) }.to_string_lossy().into_owned())
}
