//! Tests for parsing KubeSchedulerConfiguration.

use serde_json::json;

use super::*;

fn read(file: &str) -> (Schedulers, Diagnostics) {
    Schedulers::from_config_map(&json!({
        "metadata": {"name": CONFIG_MAP, "namespace": CONFIG_NAMESPACE},
        "data": {"config.yaml": file},
    }))
}

/// Parses a scheduler configuration that consists of the `apiVersion` and `kind` lines followed by `rest`.
fn parse_body(rest: &str) -> (Schedulers, Diagnostics) {
    read(&format!("apiVersion: {API_VERSION}\nkind: {KIND}\n{rest}"))
}

fn errors(rest: &str) -> Vec<String> {
    let (schedulers, diagnostics) = parse_body(rest);
    assert_eq!(schedulers, Schedulers::default());
    diagnostics.errors.iter().map(ToString::to_string).collect()
}

#[test]
fn profiles_are_added_to_the_default_scheduler() {
    let (schedulers, diagnostics) = parse_body("
profiles:
- schedulerName: packed
  plugins:
    score:
      disabled: [{name: ImageLocality}]
      enabled: [{name: NodeResourcesFit, weight: 5}]
    multiPoint:
      disabled: [{name: PodTopologySpread}]
  pluginConfig:
  - name: NodeResourcesFit
    args:
      scoringStrategy: {type: MostAllocated, resources: [{name: cpu, weight: 3}, {name: example.com/gpu}]}
");
    assert!(diagnostics.errors.is_empty(), "{:?}", diagnostics.errors);
    assert_eq!(diagnostics.warnings, [""; 0]);

    let names: Vec<&str> = schedulers.names().collect();
    assert_eq!(names, [DEFAULT, "packed"]);
    assert_eq!(
        **schedulers.get("").unwrap(),
        Scheduler::with_defaults(DEFAULT)
    );
    assert!(schedulers.get("other").is_none());

    let packed = schedulers.get("packed").unwrap();
    let weights = [
        "NodeResourcesFit",
        "ImageLocality",
        "PodTopologySpread",
        "TaintToleration",
    ];
    assert_eq!(weights.map(|name| packed.weight(name)), [5, 0, 0, 3]);
    assert!(!packed.filters_by("PodTopologySpread"));
    assert!(packed.filters_by("NodeResourcesFit") && packed.preempts());

    let gpu = Resource::Extended("example.com/gpu".to_owned());
    assert_eq!(packed.fit.strategy, Strategy::MostAllocated);
    assert_eq!(packed.fit.resources, [(Resource::Cpu, 3), (gpu, 1)]);
}

#[test]
fn extension_point_overrides_multi_point() {
    let (schedulers, diagnostics) = parse_body(
        "
profiles:
- plugins:
    multiPoint: {disabled: [{name: '*'}], enabled: [{name: TaintToleration}, {name: NodePorts}]}
    score: {enabled: [{name: NodeAffinity, weight: 4}], disabled: [{name: TaintToleration}]}
",
    );
    assert!(diagnostics.errors.is_empty(), "{:?}", diagnostics.errors);
    let profile = schedulers.get(DEFAULT).unwrap();
    assert!(profile.filters_by("TaintToleration") && profile.filters_by("NodePorts"));
    assert!(!profile.filters_by("NodeAffinity") && !profile.preempts());
    assert_eq!(profile.weight("TaintToleration"), 0);
    assert_eq!(profile.weight("NodeAffinity"), 4);
    // VolumeBinding stays enabled; otherwise pods could land on nodes that cannot reach their volumes.
    assert!(profile.filters_by("VolumeBinding"));
}

#[test]
fn plugin_arguments_are_applied() {
    let (schedulers, diagnostics) = parse_body("
profiles:
- pluginConfig:
  - name: NodeResourcesFit
    args:
      apiVersion: kubescheduler.config.k8s.io/v1
      kind: NodeResourcesFitArgs
      ignoredResources: [example.com/card]
      ignoredResourceGroups: [example.org]
      scoringStrategy:
        type: RequestedToCapacityRatio
        requestedToCapacityRatio: {shape: [{utilization: 0, score: 0}, {utilization: 100, score: 10}]}
  - name: PodTopologySpread
    args:
      defaultingType: List
      defaultConstraints: [{maxSkew: 2, topologyKey: zone, whenUnsatisfiable: ScheduleAnyway}]
  - name: InterPodAffinity
    args: {hardPodAffinityWeight: 9, ignorePreferredTermsOfExistingPods: true}
  - name: NodeAffinity
    args:
      addedAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          nodeSelectorTerms: [{matchExpressions: [{key: pool, operator: In, values: [batch]}]}]
");
    assert!(diagnostics.errors.is_empty(), "{:?}", diagnostics.errors);

    let profile = schedulers.get(DEFAULT).unwrap();
    assert!(profile.fit.ignores("example.com/card") && profile.fit.ignores("example.org/any"));
    assert!(!profile.fit.ignores("example.com/other"));
    let shape = vec![(0, 0), (100, 100)];
    assert_eq!(
        profile.fit.strategy,
        Strategy::RequestedToCapacityRatio(shape)
    );

    let spread = profile.spread.as_ref().unwrap();
    assert_eq!(
        (spread[0].max_skew, spread[0].topology_key.as_str()),
        (2, "zone")
    );
    assert_eq!(profile.hard_pod_affinity_weight, 9);
    assert!(profile.ignore_existing_preferred_terms);

    let added = profile.added_affinity.as_ref().unwrap();
    let required = added
        .required_during_scheduling_ignored_during_execution
        .as_ref();
    assert_eq!(required.unwrap().node_selector_terms.len(), 1);
}

#[test]
fn unsupported_settings_are_rejected() {
    let unknown = errors("profiles: [{plugins: {filter: {enabled: [{name: NodeVolumeLimits}]}}}]");
    assert_eq!(unknown.len(), 1);
    assert!(unknown[0].starts_with(
        "data[config.yaml].profiles[0].plugins.filter.enabled[0].name: Unsupported value: \"NodeVolumeLimits\""
    ));

    let required_plugin =
        errors("profiles: [{plugins: {bind: {disabled: [{name: DefaultBinder}]}}}]");
    assert!(
        required_plugin[0].ends_with("this plugin is required and cannot be disabled"),
        "{required_plugin:?}"
    );

    let part = errors("profiles: [{plugins: {score: {enabled: [{name: NodePorts}]}}}]");
    assert!(
        part[0].ends_with("does not implement the score extension point"),
        "{part:?}"
    );

    let field = errors("profiles: [{plugin: {}}]");
    assert!(
        field[0].ends_with("unknown field \"profiles[0].plugin\""),
        "{field:?}"
    );

    let extender = errors("extenders: [{urlPrefix: 'http://example.com'}]");
    assert!(
        extender[0].starts_with("data[config.yaml].extenders: Forbidden"),
        "{extender:?}"
    );
    assert_eq!(
        errors("profiles: [{schedulerName: one}, {schedulerName: one}, {}]"),
        [
            "data[config.yaml].profiles[1].schedulerName: Duplicate value: \"one\"",
            "data[config.yaml].profiles[2].schedulerName: Required value",
        ]
    );

    let shape = errors(
        "profiles: [{pluginConfig: [{name: NodeResourcesFit, args: {scoringStrategy: {type: RequestedToCapacityRatio}}}]}]",
    );
    assert!(shape[0].contains("at least one point"), "{shape:?}");
}

#[test]
fn standalone_settings_are_ignored_with_a_warning() {
    let (_, diagnostics) = parse_body(
        "
leaderElection: {leaderElect: false}
percentageOfNodesToScore: 40
profiles:
- plugins: {preFilter: {disabled: [{name: NodePorts}]}}
  pluginConfig: [{name: VolumeBinding, args: {bindTimeoutSeconds: 60}}]
",
    );
    assert!(diagnostics.errors.is_empty(), "{:?}", diagnostics.errors);
    assert_eq!(diagnostics.warnings.len(), 3, "{:?}", diagnostics.warnings);
    assert!(diagnostics.warnings[0].ends_with("leaderElection, percentageOfNodesToScore"));
}

#[test]
fn config_map_must_hold_one_configuration() {
    let of = |data: Value| {
        let (_, diagnostics) = Schedulers::from_config_map(&json!({ "data": data }));
        diagnostics.errors.len()
    };
    assert_eq!(of(json!({})), 1);
    assert_eq!(of(json!({"a": "", "b": ""})), 1);
    assert_eq!(of(json!({"a": "text"})), 1);
    assert_eq!(of(json!({"a": "apiVersion: v1\nkind: Pod"})), 2);
    let file = format!("apiVersion: {API_VERSION}\nkind: {KIND}");
    assert_eq!(of(json!({ "a": file })), 0);
}
