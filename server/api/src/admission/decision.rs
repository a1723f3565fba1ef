//! What outer stages have decided about a write, and for which of its attempts that holds.
//!
//! A decision is about what the request does, not about the object: that it sets this field of this object from one to
//! five. It holds for a later attempt where the request still does the same ([`Decision::holds`]). Everything else in the
//! object came from others, whose requests were admitted themselves, so that nothing is stored that nobody looked at. Who
//! must look at the whole says so ([`Ground::Object`]). A refusal always is about the whole: it ends the request, so that
//! it must be right for the newest state.
//!
//! A mutation is kept as what it changed and is made again on the newest object, where that still has at those places
//! what the stage saw there.

use std::sync::Arc;

use serde_json::{Map, Value};
use trireme_model::meta;
use trireme_model::status::Status;

use super::diff::Difference;
use super::review::{Remarks, Review, Write};
use super::{Ground, OuterStage};

/// Why an attempt ended before there was anything to commit.
pub(crate) enum Halt {
    Refused(Status),
    /// An outer stage has not decided yet.
    Undecided(Box<Question>),
}

impl From<Status> for Halt {
    fn from(status: Status) -> Halt {
        Halt::Refused(status)
    }
}

/// What an outer stage is to be asked.
pub(crate) struct Question {
    stage: Arc<dyn OuterStage>,
    mutates: bool,
    shown: Shown,
    /// It has decided about this write before, and that does not hold any longer.
    pub again: bool,
}

/// What a stage sees of an attempt.
struct Shown {
    old: Option<Value>,
    /// Null for a deletion.
    new: Value,
}

impl Shown {
    fn of(review: &Review<'_>, mutates: bool) -> Shown {
        let mut new = review.object.clone();
        if mutates && review.write.name_drawn {
            // As in Kubernetes, so that a decision does not rest on a name that may turn out to be taken.
            meta::metadata_mut(&mut new).remove("name");
        }
        Shown {
            old: review.old.cloned(),
            new,
        }
    }

    /// What the request does: the places that it changes, each with its value before and after. Those who create begin
    /// with nothing; a deletion does the same to whatever the object holds.
    fn change(&self) -> Difference {
        match &self.old {
            _ if self.new.is_null() => Difference::default(),
            Some(old) => Difference::between(old, &self.new),
            None => Difference::between(&Value::Object(Map::new()), &self.new),
        }
    }

    /// What there is to look at as a whole.
    fn whole(&self) -> &Value {
        match &self.old {
            Some(old) if self.new.is_null() => old,
            _ => &self.new,
        }
    }

    /// Which object it is about; empty for one that is not there yet.
    fn uid(&self) -> &str {
        self.old.as_ref().map_or("", meta::uid)
    }
}

struct Decision {
    stage: Arc<dyn OuterStage>,
    mutates: bool,
    shown: Shown,
    /// What the stage has changed, or why it refuses.
    verdict: Result<Difference, Status>,
    remarks: Remarks,
}

impl Decision {
    fn is_by(&self, stage: &Arc<dyn OuterStage>, mutates: bool) -> bool {
        Arc::ptr_eq(&self.stage, stage) && self.mutates == mutates
    }

    /// Whether it was made for what this attempt does.
    fn holds(&self, now: &Shown) -> bool {
        let same_object = || Difference::between(self.shown.whole(), now.whole()).is_empty();
        let same = match &self.verdict {
            // The state that it rests on may have been left behind already when it was asked.
            Err(_) => same_object(),
            Ok(_) if self.stage.ground() == Ground::Object => same_object(),
            Ok(mutation) => self.shown.change() == now.change() && mutation.fits(&now.new),
        };
        same && self.shown.uid() == now.uid()
    }
}

/// The decisions about one write: at most one of each stage.
#[derive(Default)]
pub(crate) struct Decisions(Vec<Decision>);

impl Decisions {
    fn by(&self, stage: &Arc<dyn OuterStage>, mutates: bool) -> Option<&Decision> {
        let mut all = self.0.iter();
        all.find(|decision| decision.is_by(stage, mutates))
    }

    /// Treats an attempt as the stage has decided, and says whether that changed the object. Where there is no decision
    /// that holds, the attempt ends with the question.
    pub(super) fn recall(
        &self,
        stage: &Arc<dyn OuterStage>,
        mutates: bool,
        review: &mut Review<'_>,
    ) -> Result<bool, Halt> {
        let shown = Shown::of(review, mutates);
        let decision = self.by(stage, mutates);
        let Some(decision) = decision.filter(|decision| decision.holds(&shown)) else {
            return Err(Halt::Undecided(Box::new(Question {
                stage: stage.clone(),
                mutates,
                shown,
                again: decision.is_some(),
            })));
        };
        review.remarks.extend(decision.remarks.clone());
        let mutation = decision.verdict.as_ref().map_err(|status| {
            // Who is refused is warned, too.
            let warnings = review.remarks.clone().told(review.write.target);
            Status {
                warnings,
                ..status.clone()
            }
        })?;
        mutation.apply(&mut review.object);
        Ok(!mutation.is_empty())
    }

    /// Asks a stage and keeps what it says.
    pub async fn ask(&mut self, write: &Write<'_>, question: Question) {
        let Question {
            stage,
            mutates,
            shown,
            ..
        } = question;
        let mut review = Review::new(write, shown.old.as_ref(), shown.new.clone());
        let verdict = stage.admit(&mut review).await;
        let (new, _, remarks) = review.into_parts();
        let verdict = verdict
            .and_then(|()| match mutates && !shown.new.is_null() {
                true => mutation(&shown.new, &new),
                false => Ok(Difference::default()),
            })
            .map_err(|status| stage.refusal(status));
        self.0.retain(|decision| !decision.is_by(&stage, mutates));
        self.0.push(Decision {
            stage,
            mutates,
            shown,
            verdict,
            remarks,
        });
    }
}

/// What a stage has changed. Where the object is kept is not for it to say.
fn mutation(shown: &Value, new: &Value) -> Result<Difference, Status> {
    if meta::name(shown) != meta::name(new) || meta::namespace(shown) != meta::namespace(new) {
        return Err(Status::internal(
            "it changed the object's name or namespace, which stay as requested",
        ));
    }
    Ok(Difference::between(shown, new))
}
