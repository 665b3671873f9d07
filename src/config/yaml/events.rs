//! A safe interface to libyaml's event parser. etcd's YAML parser is a port of libyaml.
//!
//! The serde libraries on top of libyaml are not used, because they hide a value's tag and whether
//! the value was quoted. Both affect the meaning of the value.

use std::ffi::CStr;
use std::marker::PhantomData;
use std::mem::MaybeUninit;

use libyaml_rs as sys;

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
        /// Whether the scalar's type must be inferred from its text, as for a value without quotes
        /// or a tag. libyaml calls this flag `plain_implicit`.
        is_plain: bool,
    },
}

pub(super) struct Event {
    pub(super) kind: EventKind,
    pub(super) anchor: Option<String>,
    pub(super) position: Position,
}

pub(super) struct Parser<'a> {
    /// libyaml's parser, which this struct allocates and frees. It is a raw pointer instead of a
    /// `Box`, because libyaml's parser holds a pointer to itself.
    raw: *mut sys::yaml_parser_t,
    text: PhantomData<&'a str>,
}

impl<'a> Parser<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        let raw = Box::into_raw(Box::<sys::yaml_parser_t>::new_uninit()).cast();
        // SAFETY: `raw` stays allocated, and `text` stays borrowed, until this `Parser` is dropped.
        unsafe {
            assert!(sys::yaml_parser_initialize(raw).ok, "it only allocates");
            sys::yaml_parser_set_input_string(raw, text.as_ptr(), text.len() as u64);
        }
        Self { raw, text: PhantomData }
    }

    /// Parses the next event. Once the input has ended or an error was returned, every further call
    /// returns `StreamEnd`.
    pub(super) fn next_event(&mut self) -> Result<Event, YamlError> {
        let mut raw = MaybeUninit::<sys::yaml_event_t>::uninit();
        // SAFETY: the parser is initialized. On success, `yaml_parser_parse` initializes the event,
        // which is deleted only after it was copied. On failure, `yaml_parser_parse` sets `problem`
        // to a static C string.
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
            // Skip the event for the start of the stream.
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

/// Converts libyaml's position, which counts from 0, to a position that counts from 1.
fn position(mark: sys::yaml_mark_t) -> Position {
    Position { line: mark.line + 1, column: mark.column + 1 }
}

/// Copies libyaml's event into an owned [`Event`]. Returns `None` for the start of the stream.
///
/// # Safety
/// `event` must come from the parser, and must not have been deleted yet.
unsafe fn copy_event(event: &sys::yaml_event_t) -> Option<Event> {
    // SAFETY: `event.type_` says which field of the union `event.data` is set. The strings are
    // valid, because the event owns them.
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

/// Copies a C string. Returns `None` for a null pointer.
///
/// # Safety
/// `text` must be null or a C string.
unsafe fn copy_string(text: *const u8) -> Option<String> {
    if text.is_null() {
        return None;
    }
    // SAFETY: the caller guarantees that a non-null `text` is a C string.
    let text = unsafe { CStr::from_ptr(text.cast()) };
    Some(text.to_string_lossy().into_owned())
}
