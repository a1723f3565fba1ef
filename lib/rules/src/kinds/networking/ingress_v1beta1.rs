//! Ingress in `networking.k8s.io/v1beta1`. This version is a view of the stored v1 objects. It specifies each backend
//! with the fields `serviceName` and `servicePort`.

use serde_json::{Map, Value, json};
use trireme_model::meta::map_mut;

use super::ingress;
use crate::defaulting::{default_text, each};
use crate::kinds::rules::Rules;
use crate::printing::Column;

pub(in crate::kinds) struct Ingress;

/// The v1beta1 Ingress needs only conversion to and from v1, because objects are validated and stored as v1.
impl Rules for Ingress {
    fn to_stored(&self, object: &mut Value) {
        let Some(spec) = object.get_mut("spec") else {
            return;
        };
        let spec = map_mut(spec);
        if let Some(mut backend) = spec.remove("backend") {
            backend_to_v1(map_mut(&mut backend));
            spec.insert("defaultBackend".to_owned(), backend);
        }
        for path in paths(object) {
            default_text(path, "pathType", "ImplementationSpecific");
            backend_to_v1(backend_of(path));
        }
    }

    fn to_served(&self, object: &mut Value) {
        let Some(spec) = object.get_mut("spec") else {
            return;
        };
        let spec = map_mut(spec);
        if let Some(mut backend) = spec.remove("defaultBackend") {
            backend_to_v1beta1(map_mut(&mut backend));
            spec.insert("backend".to_owned(), backend);
        }
        for path in paths(object) {
            backend_to_v1beta1(backend_of(path));
        }
    }

    fn deprecation_warning(&self) -> Option<&'static str> {
        Some(
            "networking.k8s.io/v1beta1 Ingress is deprecated in v1.19+, unavailable in v1.22+; use \
             networking.k8s.io/v1 Ingress",
        )
    }

    fn columns(&self) -> Vec<Column<'_>> {
        ingress::columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        ingress::cells(object, now)
    }
}

fn paths(object: &mut Value) -> impl Iterator<Item = &mut Map<String, Value>> {
    let spec = object.get_mut("spec").and_then(Value::as_object_mut);
    each(spec, "rules")
        .flat_map(|rule| each(rule.get_mut("http").and_then(Value::as_object_mut), "paths"))
        .map(map_mut)
}

fn backend_of(path: &mut Map<String, Value>) -> &mut Map<String, Value> {
    map_mut(path.entry("backend").or_insert_with(|| json!({})))
}

fn backend_to_v1(backend: &mut Map<String, Value>) {
    let name = backend.remove("serviceName");
    let port = backend.remove("servicePort");
    if name.is_none() && port.is_none() {
        return;
    }
    let port = match port {
        Some(Value::String(name)) => json!({"name": name}),
        Some(number) if number != 0 => json!({"number": number}),
        _ => json!({}),
    };
    let service = json!({"name": name.unwrap_or_else(|| "".into()), "port": port});
    backend.insert("service".to_owned(), service);
}

fn backend_to_v1beta1(backend: &mut Map<String, Value>) {
    let Some(mut service) = backend.remove("service") else {
        return;
    };
    let port = &mut service["port"];
    let port = match port["name"].take() {
        Value::Null => port["number"].take(),
        name => name,
    };
    let port = match port {
        Value::Null => 0.into(),
        port => port,
    };
    backend.insert("serviceName".to_owned(), service["name"].take());
    backend.insert("servicePort".to_owned(), port);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backends_round_trip_through_v1() {
        let old = json!({"spec": {
            "backend": {"serviceName": "rest", "servicePort": "http"},
            "rules": [{"host": "blog.example.com", "http": {"paths": [
                {"path": "/", "pathType": "ImplementationSpecific",
                 "backend": {"serviceName": "blog-service", "servicePort": 3000}}]}}],
        }});
        let mut object = old.clone();
        Ingress.to_stored(&mut object);
        assert_eq!(
            object["spec"]["rules"][0]["http"]["paths"][0]["backend"],
            json!({"service": {"name": "blog-service", "port": {"number": 3000}}})
        );
        assert_eq!(
            object["spec"]["defaultBackend"],
            json!({"service": {"name": "rest", "port": {"name": "http"}}})
        );
        Ingress.to_served(&mut object);
        assert_eq!(object, old);
    }
}
