//! HPA scaling behavior (`spec.behavior`): stabilization windows that prevent flapping, and policies that limit the
//! rate of scaling.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{
    HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscalerBehavior,
};

use crate::view::ScalingHistory;

/// The default length of an HPA's stabilization window for scaling down, in seconds.
const SCALE_DOWN_WINDOW_SECONDS: i32 = 300;
/// The `periodSeconds` of the scaling policies that apply when an HPA specifies none.
const PERIOD_SECONDS: i32 = 15;
const PODS_IN_PERIOD: i32 = 4;

/// A replica count, with the Kubernetes condition reason and message that explain it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Recommendation {
    pub replicas: i32,
    pub reason: &'static str,
    pub message: &'static str,
}

pub(super) struct ScaleLimiter<'a> {
    pub now: Timestamp,
    pub history: &'a ScalingHistory,
    pub behavior: Option<&'a HorizontalPodAutoscalerBehavior>,
    pub current: i32,
    pub min_replicas: i32,
    pub max_replicas: i32,
}

fn policy(type_: &str, value: i32) -> HPAScalingPolicy {
    HPAScalingPolicy {
        period_seconds: PERIOD_SECONDS,
        type_: type_.to_owned(),
        value,
    }
}

impl ScaleLimiter<'_> {
    fn rules(&self, up: bool) -> HPAScalingRules {
        let behavior = self.behavior;
        let configured = match up {
            true => behavior.and_then(|behavior| behavior.scale_up.clone()),
            false => behavior.and_then(|behavior| behavior.scale_down.clone()),
        };
        configured.unwrap_or_else(|| {
            let percent_policy = policy("Percent", 100);
            let pods_policy = up.then(|| policy("Pods", PODS_IN_PERIOD));
            HPAScalingRules {
                policies: Some(pods_policy.into_iter().chain([percent_policy]).collect()),
                ..HPAScalingRules::default()
            }
        })
    }

    fn ago(&self, seconds: i32) -> Timestamp {
        self.now - SignedDuration::from_secs(seconds.into())
    }

    /// Applies the HPA's stabilization windows to the `desired` replica count. A scale-up goes no higher than the
    /// lowest recommendation in the scale-up window. A scale-down goes no lower than the highest recommendation in the
    /// scale-down window.
    pub fn stabilize(&self, desired: i32) -> Recommendation {
        let window = |up: bool, default_seconds: i32| {
            let configured = self.rules(up).stabilization_window_seconds;
            self.ago(configured.unwrap_or(default_seconds))
        };
        let recent = self.history.recommendations_after(window(true, 0));
        let lowest = recent.fold(desired, i32::min);
        let recent = self
            .history
            .recommendations_after(window(false, SCALE_DOWN_WINDOW_SECONDS));
        let highest = recent.fold(desired, i32::max);
        let replicas = self.current.max(lowest).min(highest);
        let (reason, message) = if replicas == desired {
            ("ReadyForNewScale", "recommended size matches current size")
        } else if desired >= self.current {
            (
                "ScaleUpStabilized",
                "recent recommendations were lower than current one, applying the lowest recent recommendation",
            )
        } else {
            (
                "ScaleDownStabilized",
                "recent recommendations were higher than current one, applying the highest recent recommendation",
            )
        };
        Recommendation {
            replicas,
            reason,
            message,
        }
    }

    /// Clamps the desired replica count to the minimum, the maximum and the scaling policies.
    pub fn apply_limits(&self, desired: i32) -> Recommendation {
        let size = |replicas, reason, message| Recommendation {
            replicas,
            reason,
            message,
        };
        if desired > self.current {
            let limit = self.limit(true).max(self.current);
            let (upper_bound, reason, message) = match self.max_replicas > limit {
                true => (
                    limit,
                    "ScaleUpLimit",
                    "the desired replica count is increasing faster than the maximum scale rate",
                ),
                false => (
                    self.max_replicas,
                    "TooManyReplicas",
                    "the desired replica count is more than the maximum replica count",
                ),
            };
            if desired > upper_bound {
                return size(upper_bound, reason, message);
            }
        } else if desired < self.current {
            let limit = self.limit(false).min(self.current);
            let (lower_bound, reason, message) = match self.min_replicas < limit {
                true => (
                    limit,
                    "ScaleDownLimit",
                    "the desired replica count is decreasing faster than the maximum scale rate",
                ),
                false => (
                    self.min_replicas,
                    "TooFewReplicas",
                    "the desired replica count is less than the minimum replica count",
                ),
            };
            if desired < lower_bound {
                return size(lower_bound, reason, message);
            }
        }

        size(
            desired,
            "DesiredWithinRange",
            "the desired count is within the acceptable range",
        )
    }

    /// Returns the highest (if `up` is true) or lowest replica count that the scaling policies currently allow.
    fn limit(&self, up: bool) -> i32 {
        let rules = self.rules(up);
        let select = rules.select_policy.as_deref();
        if select == Some("Disabled") {
            return self.current;
        }
        let limits = rules.policies.iter().flatten().map(|policy| {
            let since = self.ago(policy.period_seconds);
            let before = self.current - self.history.change_after(since);
            let share = f64::from(before) * f64::from(policy.value) / 100.0;
            match (policy.type_.as_str(), up) {
                ("Pods", true) => before.saturating_add(policy.value),
                ("Pods", false) => before.saturating_sub(policy.value),
                (_, true) => (f64::from(before) + share).ceil() as i32,
                (_, false) => (f64::from(before) - share) as i32,
            }
        });
        // `selectPolicy: Min` picks the policy that allows the smallest change.
        let limit = match up == (select == Some("Min")) {
            true => limits.min(),
            false => limits.max(),
        };
        limit.unwrap_or(self.current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn behavior(up: bool, rules: HPAScalingRules) -> HorizontalPodAutoscalerBehavior {
        let (scale_up, scale_down) = match up {
            true => (Some(rules), None),
            false => (None, Some(rules)),
        };
        HorizontalPodAutoscalerBehavior {
            scale_down,
            scale_up,
        }
    }

    fn allowed(
        current: i32,
        desired: i32,
        behavior: Option<&HorizontalPodAutoscalerBehavior>,
    ) -> Recommendation {
        let limiter = ScaleLimiter {
            now: Timestamp::UNIX_EPOCH,
            history: &ScalingHistory::default(),
            behavior,
            current,
            min_replicas: 2,
            max_replicas: 50,
        };
        limiter.apply_limits(desired)
    }

    #[test]
    fn default_policies_double_or_add_four_pods() {
        assert_eq!(allowed(2, 40, None).replicas, 6);
        assert_eq!(allowed(10, 40, None).replicas, 20);
        assert_eq!(allowed(10, 40, None).reason, "ScaleUpLimit");
        assert_eq!(allowed(40, 90, None).reason, "TooManyReplicas");
        assert_eq!(allowed(40, 1, None).replicas, 2);
        assert_eq!(allowed(40, 30, None).reason, "DesiredWithinRange");
    }

    #[test]
    fn select_policy_picks_max_or_min_change() {
        let rules = |select: &str| HPAScalingRules {
            policies: Some(vec![policy("Pods", 3), policy("Percent", 10)]),
            select_policy: Some(select.to_owned()),
            ..HPAScalingRules::default()
        };
        for (select, up, down) in [("Max", 23, 17), ("Min", 22, 18), ("Disabled", 20, 20)] {
            let upwards = behavior(true, rules(select));
            assert_eq!(allowed(20, 40, Some(&upwards)).replicas, up, "{select}");
            let downwards = behavior(false, rules(select));
            assert_eq!(allowed(20, 2, Some(&downwards)).replicas, down, "{select}");
        }
    }
}
