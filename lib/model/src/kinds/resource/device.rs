//! One device, as its driver describes it in a ResourceSlice.

use trireme_cel::Version;

use super::place::{Place, unique};
use super::request::EFFECTS;
use super::trait_name;
use crate::kinds::Errors;
use crate::status::FieldError;
use crate::validate::{items, name, one_of, scheduling};

/// Attributes and capacities together.
const TRAITS_MAX: usize = 32;
const ATTRIBUTE_MAX_BYTES: usize = 64;
const TAINTS_MAX: usize = 16;
const COUNTER_SETS_MAX: usize = 2;
const COUNTERS_MAX: usize = 32;
const BINDING_CONDITIONS_MAX: usize = 4;
const VALID_VALUES_MAX: usize = 10;

const REACH: [&str; 3] = ["nodeName", "nodeSelector", "allNodes"];

/// `says_reach`: the slice leaves it to each device which nodes reach it.
pub(super) fn check(device: &Place<'_>, says_reach: bool, errors: &mut Errors) {
    let attributes = device.at("attributes").entries(trait_name, errors);
    let capacities = device.at("capacity").entries(trait_name, errors);
    if attributes.len() + capacities.len() > TRAITS_MAX {
        errors.push(device.invalid(format!(
            "the total number of attributes and capacities must not exceed {TRAITS_MAX}"
        )));
    }
    for one in &attributes {
        attribute(one, errors);
    }
    for capacity in capacities {
        if device.value["allowMultipleAllocations"] != true {
            capacity.refuse(
                "requestPolicy",
                "allowMultipleAllocations must be true",
                errors,
            );
        } else if let Some(given) = capacity.given("requestPolicy") {
            policy(&given, capacity.at("value").amount().unwrap_or(0), errors);
        }
    }
    for taint in device.at("taints").list(TAINTS_MAX, errors) {
        taint.at("key").name(name::qualified, errors);
        taint.at("value").name_if_given(name::label_value, errors);
        one_of(taint.value, &taint.path, "effect", &EFFECTS, errors);
    }
    for used in device
        .at("consumesCounters")
        .set("counterSet", COUNTER_SETS_MAX, errors)
    {
        counters(&used, errors);
    }
    if says_reach {
        reach(device, &REACH, errors);
    } else {
        for field in REACH {
            device.refuse(
                field,
                "may only be set when spec.perDeviceNodeSelection is true",
                errors,
            );
        }
    }
    binding_conditions(device, errors);
    let why = "devices do not count as a node's processors or memory here";
    device.refuse("nodeAllocatableResourceMappings", why, errors);
}

fn attribute(attribute: &Place<'_>, errors: &mut Errors) {
    for list in ["bools", "ints", "strings", "versions"] {
        attribute.refuse(list, "an attribute has one value here, not a list", errors);
    }
    attribute.exactly_one(&["bool", "int", "string", "version"], errors);
    attribute
        .at("string")
        .no_longer(ATTRIBUTE_MAX_BYTES, errors);
    if let Some(version) = attribute.given("version") {
        version.no_longer(ATTRIBUTE_MAX_BYTES, errors);
        if Version::parse(version.text()).is_err() {
            errors.push(version.invalid("must be a semantic version, as in 1.2.3"));
        }
    }
}

/// In which portions a capacity of `whole` is given.
fn policy(policy: &Place<'_>, whole: i128, errors: &mut Errors) {
    let default = policy.at("default");
    let values = policy.at("validValues").list(VALID_VALUES_MAX, errors);
    let range = policy.at("validRange");
    let [min, max, step] = ["min", "max", "step"].map(|field| range.at(field));
    for given in values.iter().chain([&default, &min, &max, &step]) {
        if given.amount().is_some_and(|it| !(0..=whole).contains(&it)) {
            errors.push(given.invalid("must be between 0 and the capacity's value"));
        }
    }
    if values.is_empty() && range.value.is_null() {
        return;
    }
    policy.exactly_one(&["validValues", "validRange"], errors);
    let Some(usual) = default.amount() else {
        errors.push(FieldError::required(
            default.path,
            "with validValues or validRange",
        ));
        return;
    };
    if range.value.is_null() {
        if !values.is_sorted_by(|one, next| one.amount() < next.amount()) {
            errors.push(
                policy
                    .at("validValues")
                    .invalid("must be in ascending order"),
            );
        }
        if !values.iter().any(|it| it.amount() == Some(usual)) {
            errors.push(default.invalid("must be one of validValues"));
        }
        return;
    }
    let Some(least) = min.amount() else {
        errors.push(FieldError::required(min.path, ""));
        return;
    };
    if !(least..=max.amount().unwrap_or(whole)).contains(&usual) {
        errors.push(default.invalid("must be within validRange"));
    }
    match step.amount() {
        None => {}
        Some(..=0) => errors.push(step.invalid("must be greater than zero")),
        Some(step) => {
            for given in [default, max] {
                if given
                    .amount()
                    .is_some_and(|it| it.saturating_sub(least) % step != 0)
                {
                    errors.push(given.invalid("must be min and a whole number of steps"));
                }
            }
        }
    }
}

/// Those that a pool has, or a device takes.
pub(super) fn counters(holder: &Place<'_>, errors: &mut Errors) {
    let counters = holder.at("counters");
    let all = counters.entries(name::label, errors);
    match all.len() {
        0 => errors.push(FieldError::required(counters.path, "")),
        1..=COUNTERS_MAX => {}
        count => errors.push(FieldError::too_many(counters.path, count, COUNTERS_MAX)),
    }
    for counter in all {
        counter.at("value").not_negative(errors);
    }
}

/// Which nodes reach a slice or a device: said in one of these ways.
pub(super) fn reach(holder: &Place<'_>, ways: &[&str], errors: &mut Errors) {
    holder.exactly_one(ways, errors);
    for way in ways.iter().filter_map(|way| holder.given(way)) {
        if *way.value == false {
            errors.push(way.invalid("must be either unset or set to true"));
        }
    }
    if let Some(node) = holder.given("nodeName") {
        node.name(name::subdomain, errors);
    }
    if let Some(selector) = holder.given("nodeSelector") {
        scheduling::node_selector(selector.value, &selector.path, errors);
        let terms = selector.at("nodeSelectorTerms");
        if items(terms.value).len() > 1 {
            errors.push(terms.invalid("must have exactly one node selector term"));
        }
    }
}

pub(super) fn binding_conditions(holder: &Place<'_>, errors: &mut Errors) {
    let lists = ["bindingConditions", "bindingFailureConditions"];
    let [mut all, failures] =
        lists.map(|list| holder.at(list).list(BINDING_CONDITIONS_MAX, errors));
    if all.is_empty() != failures.is_empty() {
        errors.push(holder.invalid("bindingConditions and bindingFailureConditions go together"));
    }
    all.extend(failures);
    unique(&all, &[], errors);
    for condition in all {
        condition.name(name::qualified, errors);
    }
}
