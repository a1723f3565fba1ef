//! Builds a document's tree from parser events. An alias shares the node of its anchor.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::rc::Rc;

use super::colons;
use super::error::{Error, Problem};
use super::scalar::Scalar;
use crate::libyaml::{Event, EventKind};

pub(super) struct Node {
    pub line: u64,
    pub content: Content,
}

pub(super) enum Content {
    Scalar(Scalar),
    Alias(Rc<Node>),
    Sequence(Vec<Rc<Node>>),
    /// Keys and values, alternating.
    Mapping(Vec<Rc<Node>>),
}

impl Node {
    /// Returns the node's content or, for an alias, that of its anchor.
    pub fn target(&self) -> &Content {
        match &self.content {
            Content::Alias(anchored) => &anchored.content,
            content => content,
        }
    }
}

/// A node that has started but not yet ended.
struct OpenNode {
    node: Node,
    /// The index of the node's anchor in [`Builder::anchored`].
    anchor: Option<usize>,
}

#[derive(Default)]
pub(super) struct Builder {
    open: Vec<OpenNode>,
    /// The latest definition of each anchor, as an index into `anchored`.
    anchors: BTreeMap<String, usize>,
    /// The nodes that have an anchor. An entry is `None` until its node ends.
    anchored: Vec<Option<Rc<Node>>>,
    root: Option<Rc<Node>>,
    restores_colons: bool,
}

impl Builder {
    /// Returns a builder for the result of [`colons::mask`].
    pub fn for_masked_colons() -> Builder {
        Builder {
            restores_colons: true,
            ..Builder::default()
        }
    }

    /// Adds an event. Returns the root node if the event ends a document.
    pub fn add(&mut self, event: &Event<'_>) -> Result<Option<Rc<Node>>, Error> {
        let line = event.line;
        match event.kind {
            EventKind::Scalar { value, style } => {
                let mut text = Cow::Borrowed(value);
                if self.restores_colons {
                    text = text.replace(colons::PLACEHOLDER, ":").into();
                }
                let scalar =
                    Scalar::resolve(&text, style, event.tag).map_err(|problem| problem.at(line))?;
                self.start(event, Content::Scalar(scalar));
                self.end();
            }
            EventKind::Alias => {
                let anchored = self
                    .find_anchored(event)
                    .ok_or(Problem::UnknownAnchor.at(line))?;
                let content = Content::Alias(anchored);
                self.attach(Rc::new(Node { line, content }));
            }
            EventKind::SequenceStart => self.start(event, Content::Sequence(Vec::new())),
            EventKind::MappingStart => self.start(event, Content::Mapping(Vec::new())),
            EventKind::CollectionEnd => self.end(),
            EventKind::DocumentEnd => {
                self.anchors.clear();
                self.anchored.clear();
                return Ok(self.root.take());
            }
            EventKind::DocumentStart | EventKind::Other => {}
        }
        Ok(None)
    }

    fn find_anchored(&self, alias: &Event<'_>) -> Option<Rc<Node>> {
        let index = self.anchors.get(alias.anchor?)?;
        self.anchored[*index].clone()
    }

    fn start(&mut self, event: &Event<'_>, content: Content) {
        let anchor = event.anchor.map(|name| {
            let index = self.anchored.len();
            self.anchors.insert(name.to_owned(), index);
            self.anchored.push(None);
            index
        });
        let node = Node {
            line: event.line,
            content,
        };
        self.open.push(OpenNode { node, anchor });
    }

    fn end(&mut self) {
        let Some(OpenNode { node, anchor }) = self.open.pop() else {
            return;
        };
        let node = Rc::new(node);
        if let Some(index) = anchor {
            self.anchored[index] = Some(node.clone());
        }
        self.attach(node);
    }

    fn attach(&mut self, node: Rc<Node>) {
        match self.open.last_mut().map(|parent| &mut parent.node.content) {
            Some(Content::Sequence(children) | Content::Mapping(children)) => children.push(node),
            _ => self.root = Some(node),
        }
    }
}
