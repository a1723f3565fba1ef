//! Builds the trees that the deserializer reads. Unlike in [`crate::manifest`], scalars are not yet resolved, because
//! their type depends on the target: `1.50` is a string for a `String` field.

use std::collections::BTreeMap;
use std::rc::Rc;

use serde::de::Error as _;

use crate::libyaml::{Event, EventKind, Parser, Style};
use crate::{Error, Location};

#[derive(Debug)]
pub(crate) struct Document {
    pub root: Rc<Node>,
    /// The syntax error at which the document ends.
    pub error: Option<Error>,
}

/// A YAML node. An alias shares the node of its anchor.
#[derive(Debug)]
pub(crate) struct Node {
    pub location: Location,
    /// Empty if the node has no tag.
    pub tag: String,
    pub content: Content,
}

#[derive(Debug)]
pub(crate) enum Content {
    Scalar {
        text: String,
        style: Style,
    },
    Sequence(Vec<Rc<Node>>),
    /// Keys and values, alternating.
    Mapping(Vec<Rc<Node>>),
    /// The root of an input without a document.
    Absent,
    /// The place of a syntax error. The nodes before it can be read, so that errors are reported in input order.
    Invalid(Error),
}

impl Node {
    fn without_source(content: Content) -> Rc<Node> {
        Rc::new(Node {
            location: Location::START,
            tag: String::new(),
            content,
        })
    }
}

/// Parses text that is within the limits. Returns at least one document. The first invalid document is the last one.
pub(crate) fn load(text: &str) -> Vec<Document> {
    let mut builder = Builder::default();
    let error = match Parser::new(text).events(|event| builder.add(&event)) {
        Ok(end) => end.syntax_error.map(Error::from),
        Err(error) => Some(error),
    };

    if let Some(error) = error {
        builder.fail(error);
    } else if builder.documents.is_empty() {
        builder.end_document(None);
    }
    builder.documents
}

#[derive(Default)]
struct Builder {
    documents: Vec<Document>,
    /// The nodes that have started but not yet ended, each with the index of its anchor in `anchored`.
    open: Vec<(Node, Option<usize>)>,
    /// The latest definition of each anchor, as an index into `anchored`.
    anchors: BTreeMap<String, usize>,
    /// The nodes that have an anchor. An entry is `None` until its node ends.
    anchored: Vec<Option<Rc<Node>>>,
    root: Option<Rc<Node>>,
}

impl Builder {
    fn add(&mut self, event: &Event<'_>) -> Result<(), Error> {
        match event.kind {
            EventKind::Scalar { value, style } => {
                let text = value.to_owned();
                self.start(event, Content::Scalar { text, style });
                self.end();
            }
            EventKind::Alias => {
                let index = event.anchor.and_then(|name| self.anchors.get(name));
                let Some(node) = index.and_then(|index| self.anchored[*index].clone()) else {
                    return Err(Error::custom("unknown anchor").at(None, location(event)));
                };
                self.attach(node);
            }
            EventKind::SequenceStart => self.start(event, Content::Sequence(Vec::new())),
            EventKind::MappingStart => self.start(event, Content::Mapping(Vec::new())),
            EventKind::CollectionEnd => self.end(),
            EventKind::DocumentEnd => self.end_document(None),
            EventKind::DocumentStart | EventKind::Other => {}
        }
        Ok(())
    }

    /// Ends the current document, with the error as the last child of each open node.
    fn fail(&mut self, error: Error) {
        let invalid = Node::without_source(Content::Invalid(error.clone()));
        while !self.open.is_empty() {
            self.attach(invalid.clone());
            self.end();
        }
        self.root.get_or_insert(invalid);
        self.end_document(Some(error));
    }

    fn end_document(&mut self, error: Option<Error>) {
        self.anchors.clear();
        self.anchored.clear();
        let root = self
            .root
            .take()
            .unwrap_or_else(|| Node::without_source(Content::Absent));
        self.documents.push(Document { root, error });
    }

    fn start(&mut self, event: &Event<'_>, content: Content) {
        let anchor = event.anchor.map(|name| {
            let index = self.anchored.len();
            self.anchors.insert(name.to_owned(), index);
            self.anchored.push(None);
            index
        });
        let node = Node {
            location: location(event),
            tag: event.tag.to_owned(),
            content,
        };
        self.open.push((node, anchor));
    }

    fn end(&mut self) {
        let Some((node, anchor)) = self.open.pop() else {
            return;
        };
        let node = Rc::new(node);
        if let Some(index) = anchor {
            self.anchored[index] = Some(node.clone());
        }
        self.attach(node);
    }

    fn attach(&mut self, node: Rc<Node>) {
        match self.open.last_mut().map(|(parent, _)| &mut parent.content) {
            Some(Content::Sequence(children) | Content::Mapping(children)) => children.push(node),
            _ => self.root = Some(node),
        }
    }
}

fn location(event: &Event<'_>) -> Location {
    Location {
        line: event.line,
        column: event.column,
    }
}
