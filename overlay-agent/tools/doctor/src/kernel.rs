//! Evaluates the doctor checks for the kernel's features. No verdict depends on the kernel's
//! version, because vendors backport features.

use super::{
    Check, Findings, Verdict,
    check::{failed_check, passed_check, problem_check, warning_check},
    options::{KernelOption, OptionState},
};

pub(super) const OPTION_CHECK: &str = "kernel options";
pub(super) const BTF_REMEDY: &str =
    "use Linux 6.8 or later, or a kernel that is built with CONFIG_DEBUG_INFO_BTF";

pub(super) fn check_kernel(findings: &Findings) -> Check {
    let release = &findings.kernel_release;
    match &findings.programs_error {
        None => passed_check("kernel", format!("Linux {release}")),
        Some(_) if !findings.btf => failed_check(
            "kernel",
            format!("Linux {release} cannot load the BPF programs, because it has no BTF"),
            BTF_REMEDY,
        ),
        Some(error) => failed_check(
            "kernel",
            format!("Linux {release} cannot load the BPF programs: {error}"),
            "use Linux 6.1 or later, or a kernel with its BPF features backported; `overlay \
             dataplane verify` shows the details",
        ),
    }
}

/// Returns one check for each unusable option, or a single passed check.
pub(super) fn check_options(findings: &Findings) -> Vec<Check> {
    if let Some(error) = &findings.options_error {
        return vec![warning_check(
            OPTION_CHECK,
            format!("not checked: cannot create a network namespace: {error}"),
            "run as root, on a kernel with CONFIG_NET_NS",
        )];
    }
    let options = findings.options.iter();
    let problems = options.filter_map(|(option, state)| option_problem(option, state));
    let problems: Vec<_> = problems.collect();
    if !problems.is_empty() {
        return problems;
    }
    let options = findings.options.iter();
    let installed = options.filter(|(_, state)| *state == OptionState::Installed);
    let installed = installed.count();
    let working = findings.options.len() - installed;
    vec![passed_check(
        OPTION_CHECK,
        format!("none is missing ({working} tested, {installed} in modules that load on demand)"),
    )]
}

fn option_problem(option: &KernelOption, state: &OptionState) -> Option<Check> {
    let (name, purpose) = (option.name, option.purpose);
    let (detail, remedy) = match state {
        OptionState::Works | OptionState::Installed => return None,
        OptionState::Forbidden(rule) => (
            format!("{name} is needed for {purpose}, but {rule}"),
            "find out why the module is forbidden, and then remove the rule".to_owned(),
        ),
        OptionState::Missing(error) => (
            format!("{name} is needed for {purpose}, but it does not work: {error}"),
            match option.module_names().join(", ").as_str() {
                "" => format!("use a kernel with {name}"),
                modules => format!(
                    "install the running kernel's modules ({modules}), or use a kernel with {name}"
                ),
            },
        ),
    };
    let verdict = if option.is_required {
        Verdict::Fail
    } else {
        Verdict::Warn
    };
    Some(problem_check(verdict, OPTION_CHECK, detail, remedy))
}

#[cfg(test)]
mod tests {
    use crate::options::OPTIONS;

    use super::*;

    #[test]
    fn kernel_is_judged_by_its_features_and_not_by_its_version() {
        let mut findings = Findings {
            kernel_release: "5.14.0-570.el9.x86_64".into(),
            ..Findings::default()
        };
        assert_eq!(check_kernel(&findings).verdict, Verdict::Ok);
        findings.kernel_release = "6.12.30".into();
        findings.programs_error = Some("Invalid argument".into());
        for has_btf in [true, false] {
            findings.btf = has_btf;
            let check = check_kernel(&findings);
            assert_eq!(check.verdict, Verdict::Fail);
            let remedy = check.remedy.unwrap();
            assert_eq!(remedy.contains("CONFIG_DEBUG_INFO_BTF"), !has_btf);
            assert_eq!(remedy.contains("6.1 or later"), has_btf);
        }
    }

    #[test]
    fn each_missing_kernel_option_is_named_with_its_modules() {
        for (index, option) in OPTIONS.iter().enumerate() {
            let mut findings = Findings {
                options: OPTIONS.map(|it| (it, OptionState::Installed)).into(),
                ..Findings::default()
            };
            assert_eq!(check_options(&findings)[0].verdict, Verdict::Ok);
            findings.options[index].1 = OptionState::Missing("not supported".into());
            let [check] = <[Check; 1]>::try_from(check_options(&findings)).unwrap();
            assert_eq!(check.verdict == Verdict::Fail, option.is_required);
            assert!(check.detail.contains(option.name), "{check:?}");
            let remedy = check.remedy.unwrap();
            let modules = option.module_names();
            assert!(modules.iter().all(|it| remedy.contains(it)), "{remedy}");
        }
    }
}
