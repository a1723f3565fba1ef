//! The cached forms of a Deployment and a ReplicaSet. They are the API types, except for their [`CompactTemplate`].

use k8s_openapi::api::apps::v1::{
    self as apps, DeploymentStatus, DeploymentStrategy, ReplicaSetStatus,
};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use serde_json::Value;
use trireme_model::typed::{Typed, Written};

use super::CompactTemplate;

#[derive(Clone, Debug, PartialEq)]
pub struct Deployment {
    pub metadata: ObjectMeta,
    pub spec: Option<DeploymentSpec>,
    pub status: Option<DeploymentStatus>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct DeploymentSpec {
    pub min_ready_seconds: Option<i32>,
    pub paused: Option<bool>,
    pub progress_deadline_seconds: Option<i32>,
    pub replicas: Option<i32>,
    pub revision_history_limit: Option<i32>,
    pub selector: LabelSelector,
    pub strategy: Option<DeploymentStrategy>,
    pub template: CompactTemplate,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ReplicaSet {
    pub metadata: ObjectMeta,
    pub spec: Option<ReplicaSetSpec>,
    pub status: Option<ReplicaSetStatus>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReplicaSetSpec {
    pub min_ready_seconds: Option<i32>,
    pub replicas: Option<i32>,
    pub selector: LabelSelector,
    pub template: Option<CompactTemplate>,
}

impl Deployment {
    pub(crate) fn template(&self) -> Option<&CompactTemplate> {
        Some(&self.spec.as_ref()?.template)
    }
}

impl ReplicaSet {
    pub(crate) fn template(&self) -> Option<&CompactTemplate> {
        self.spec.as_ref()?.template.as_ref()
    }
}

impl Typed for Deployment {
    fn read(value: Value) -> serde_json::Result<Self> {
        let deployment = apps::Deployment::read(value)?;
        Ok(Self {
            metadata: deployment.metadata,
            spec: deployment.spec.map(|spec| DeploymentSpec {
                min_ready_seconds: spec.min_ready_seconds,
                paused: spec.paused,
                progress_deadline_seconds: spec.progress_deadline_seconds,
                replicas: spec.replicas,
                revision_history_limit: spec.revision_history_limit,
                selector: spec.selector,
                strategy: spec.strategy,
                template: CompactTemplate::from(&spec.template),
            }),
            status: deployment.status,
        })
    }
}

impl Written for Deployment {
    fn write(&self) -> serde_json::Result<Value> {
        let deployment = apps::Deployment {
            metadata: self.metadata.clone(),
            spec: self.spec.as_ref().map(|spec| apps::DeploymentSpec {
                min_ready_seconds: spec.min_ready_seconds,
                paused: spec.paused,
                progress_deadline_seconds: spec.progress_deadline_seconds,
                replicas: spec.replicas,
                revision_history_limit: spec.revision_history_limit,
                selector: spec.selector.clone(),
                strategy: spec.strategy.clone(),
                template: PodTemplateSpec::default(),
            }),
            status: self.status.clone(),
        };
        Ok(with_template(deployment.write()?, self.template()))
    }
}

impl Typed for ReplicaSet {
    fn read(value: Value) -> serde_json::Result<Self> {
        let set = apps::ReplicaSet::read(value)?;
        Ok(Self {
            metadata: set.metadata,
            spec: set.spec.map(|spec| ReplicaSetSpec {
                min_ready_seconds: spec.min_ready_seconds,
                replicas: spec.replicas,
                selector: spec.selector,
                template: spec.template.as_ref().map(CompactTemplate::from),
            }),
            status: set.status,
        })
    }
}

impl Written for ReplicaSet {
    fn write(&self) -> serde_json::Result<Value> {
        let set = apps::ReplicaSet {
            metadata: self.metadata.clone(),
            spec: self.spec.as_ref().map(|spec| apps::ReplicaSetSpec {
                min_ready_seconds: spec.min_ready_seconds,
                replicas: spec.replicas,
                selector: spec.selector.clone(),
                template: None,
            }),
            status: self.status.clone(),
        };
        Ok(with_template(set.write()?, self.template()))
    }
}

fn with_template(mut workload: Value, template: Option<&CompactTemplate>) -> Value {
    if let Some(template) = template {
        workload["spec"]["template"] = template.to_value();
    }
    workload
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trireme_model::kinds;

    use super::*;
    use crate::{Change, ObjectKey, View};

    fn template(labels: Value) -> Value {
        json!({
            "metadata": {"labels": labels, "annotations": {}},
            "spec": {"containers": [{"name": "app", "env": [{"name": "GREETING", "value": "\"hello\"\n"}]}]},
        })
    }

    fn deployment() -> Value {
        json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"namespace": "default", "name": "web", "uid": "1"},
            "spec": {
                "minReadySeconds": 1, "paused": true, "progressDeadlineSeconds": 2, "replicas": 3, "revisionHistoryLimit": 4,
                "selector": {"matchLabels": {"app": "web"}},
                "strategy": {"type": "Recreate"},
                "template": template(json!({"app": "web"})),
            },
            "status": {"replicas": 5},
        })
    }

    fn replica_set() -> Value {
        let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": "1", "controller": true});
        json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "metadata": {"namespace": "default", "name": "web", "uid": "2", "ownerReferences": [owner]},
            "spec": {
                "minReadySeconds": 1, "replicas": 3,
                "selector": {"matchLabels": {"app": "web"}},
                "template": template(json!({"app": "web", "pod-template-hash": "a"})),
            },
            "status": {"replicas": 5},
        })
    }

    #[test]
    fn a_write_loses_no_field() {
        let cached = Deployment::read(deployment()).unwrap();
        assert_eq!(cached.write().unwrap(), deployment());
        let cached = ReplicaSet::read(replica_set()).unwrap();
        assert_eq!(cached.write().unwrap(), replica_set());
    }

    #[test]
    fn templates_that_differ_only_in_their_encoding_are_equal() {
        let mut with_null = deployment();
        with_null["spec"]["template"]["spec"]["volumes"] = Value::Null;
        assert_eq!(
            Deployment::read(with_null).unwrap(),
            Deployment::read(deployment()).unwrap()
        );
    }

    #[test]
    fn a_deployment_and_its_replica_set_share_their_pod_spec_in_either_order() {
        let owner = (kinds::DEPLOYMENT, deployment());
        let owned = (kinds::REPLICA_SET, replica_set());
        for order in [[&owner, &owned], [&owned, &owner]] {
            let mut view = View::default();
            for (kind, object) in order {
                view.update(kind, Change::Upsert(object.clone())).unwrap();
            }

            let key = ObjectKey::new("default", "web");
            let [one, other] = [
                view.deployment(&key).unwrap().template(),
                view.replica_set(&key).unwrap().template(),
            ]
            .map(|template| template.unwrap().spec.clone().unwrap());
            assert!(one.is_shared_with(&other));
        }
    }
}
