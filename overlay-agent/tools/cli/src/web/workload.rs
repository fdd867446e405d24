//! Derives a container's project and workload from its name and labels, so that the dependency
//! graph can group replicas.

use overlay_policy::{
    Identity,
    identity::{DEFAULT_NAMESPACE, is_hashed},
};
use serde::Serialize;

/// Number of random characters that Kubernetes appends to a generated name.
const RANDOM_SUFFIX_LENGTH: usize = 5;
/// Minimum number of digits in the suffix of a CronJob's Job, which is in minutes since 1970.
const SCHEDULE_DIGITS: usize = 8;
const COMPOSE_SERVICE: &str = "compose service";
const SWARM_SERVICE: &str = "swarm service";

/// A named set of containers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Group {
    kind: &'static str,
    name: String,
}

impl Group {
    fn new(kind: &'static str, name: &str) -> Self {
        let name = name.to_owned();
        Self { kind, name }
    }
}

/// The groups to which a container belongs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct Membership {
    /// The compose project, the stack or the namespace.
    project: Option<Group>,
    /// The compose service, the Swarm service or the Kubernetes controller.
    workload: Option<Group>,
}

impl Membership {
    pub fn of(name: &str, identity: &Identity) -> Self {
        let workload = find_workload(name, identity);
        let is_pod = workload
            .as_ref()
            .is_some_and(|it| ![COMPOSE_SERVICE, SWARM_SERVICE].contains(&it.kind));
        // A container without a namespace also has the identity of the default namespace.
        let has_namespace = is_pod || identity.namespace != DEFAULT_NAMESPACE;
        let group = |kind, key| label(identity, key).map(|name| Group::new(kind, name));
        let project = group("stack", "com.docker.stack.namespace")
            .or_else(|| group("compose project", "com.docker.compose.project"))
            .or_else(|| has_namespace.then(|| Group::new("namespace", &identity.namespace)));
        Self { project, workload }
    }
}

/// Returns the value of a label, unless the identity stores only its hash.
fn label<'a>(identity: &'a Identity, key: &str) -> Option<&'a str> {
    let value = identity.labels.get(key);
    value.filter(|it| !it.is_empty() && !is_hashed(it))
}

fn find_workload(name: &str, identity: &Identity) -> Option<Group> {
    let get = |key: &str| label(identity, key);
    // A task inherits the Compose labels of an image that Compose has built.
    if let Some(service) = get("com.docker.swarm.service.name") {
        return Some(Group::new(SWARM_SERVICE, service));
    }
    if let Some(service) = get("com.docker.compose.service") {
        return Some(Group::new(COMPOSE_SERVICE, service));
    }
    if let Some(pod) = get("statefulset.kubernetes.io/pod-name") {
        return Some(Group::new("StatefulSet", pod.rsplit_once('-')?.0));
    }
    if let Some(job) = get("batch.kubernetes.io/job-name").or_else(|| get("job-name")) {
        let scheduled = job.rsplit_once('-').filter(|(_, time)| {
            time.len() >= SCHEDULE_DIGITS && time.bytes().all(|it| it.is_ascii_digit())
        });
        return Some(match scheduled {
            Some((cron_job, _)) => Group::new("CronJob", cron_job),
            None => Group::new("Job", job),
        });
    }
    let prefix = name.get(..name.len().checked_sub(RANDOM_SUFFIX_LENGTH)?)?;
    if let Some(hash) = get("pod-template-hash") {
        // Kubernetes truncates the prefix `DEPLOYMENT-HASH-` if the name would be too long.
        let suffix = format!("-{hash}-");
        let mut lengths = (1..=suffix.len()).rev();
        let deployment = lengths.find_map(|length| prefix.strip_suffix(suffix.get(..length)?));
        return Some(Group::new("Deployment", deployment.unwrap_or(prefix)));
    }
    get("pod-template-generation").map(|_| Group::new("DaemonSet", prefix.trim_end_matches('-')))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership(name: &str, labels: &str) -> Membership {
        let labels = labels.split(',').filter_map(|it| it.split_once('='));
        Membership::of(name, &Identity::from_labels(labels))
    }

    #[test]
    fn pods_belong_to_their_controller() {
        for (pod, labels, kind, name) in [
            (
                "my-api-7d9c5b-x2x9z",
                "pod-template-hash=7d9c5b",
                "Deployment",
                "my-api",
            ),
            (
                "db-main-12",
                "statefulset.kubernetes.io/pod-name=db-main-12",
                "StatefulSet",
                "db-main",
            ),
            (
                "log-agent-x2x9z",
                "pod-template-generation=3",
                "DaemonSet",
                "log-agent",
            ),
            ("migrate-2-x2x9z", "job-name=migrate-2", "Job", "migrate-2"),
            (
                "dump-29012345-x2x9z",
                "batch.kubernetes.io/job-name=dump-29012345",
                "CronJob",
                "dump",
            ),
        ] {
            let expected = Membership {
                project: Some(Group::new("namespace", "default")),
                workload: Some(Group::new(kind, name)),
            };
            assert_eq!(membership(pod, labels), expected);
        }
    }

    #[test]
    fn truncated_pod_names_yield_the_deployment() {
        for length in 50..=58 {
            let deployment = "a".repeat(length);
            let pod = format!("{:.58}x2x9z", format!("{deployment}-7d9c5b-"));
            let workload = membership(&pod, "pod-template-hash=7d9c5b").workload;
            assert_eq!(workload, Some(Group::new("Deployment", &deployment)));
        }
    }

    #[test]
    fn compose_containers_belong_to_their_project_and_service() {
        let labels = "com.docker.compose.project=shop,com.docker.compose.service=db";
        let expected = Membership {
            project: Some(Group::new("compose project", "shop")),
            workload: Some(Group::new("compose service", "db")),
        };
        assert_eq!(membership("shop-db-1", labels), expected);
    }

    #[test]
    fn swarm_tasks_belong_to_their_stack_and_service() {
        let labels = "com.docker.stack.namespace=shop,com.docker.swarm.service.name=shop_db,\
                      com.docker.compose.project=build,com.docker.compose.service=image";
        let expected = Membership {
            project: Some(Group::new("stack", "shop")),
            workload: Some(Group::new("swarm service", "shop_db")),
        };
        assert_eq!(membership("shop-db-1-x2x9z", labels), expected);
    }

    #[test]
    fn other_containers_have_at_most_a_namespace() {
        assert_eq!(membership("web-12345", "app=web"), Membership::default());
        assert_eq!(
            membership("db", "pod-template-hash=1"),
            Membership::default()
        );
        let expected = Membership {
            project: Some(Group::new("namespace", "shop")),
            workload: None,
        };
        assert_eq!(membership("debug", "overlay.namespace=shop"), expected);
    }
}
