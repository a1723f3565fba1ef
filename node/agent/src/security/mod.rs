//! Container isolation: security contexts, AppArmor, SELinux, user namespaces and RuntimeClass.

pub(crate) mod apparmor;
pub(crate) mod runtime_class;
pub(crate) mod security_context;
pub(crate) mod selinux;
pub(crate) mod userns;
