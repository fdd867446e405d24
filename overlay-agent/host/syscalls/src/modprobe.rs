//! Parses the rules by which a host forbids kernel modules: modprobe.d(5) files, the kernel command
//! line and sysctls.

/// The value of [`Rule::source`] for rules that come from the kernel command line.
pub const COMMAND_LINE: &str = "the kernel command line";

/// A host rule that can prevent a kernel module from being loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// The path of the file on the host, or a description such as [`COMMAND_LINE`].
    pub source: String,
    /// The rule as written, with single spaces between its words.
    pub text: String,
    kind: Kind,
}

/// The type and operands of a rule. Module names and patterns are stored with `_` in place of `-`,
/// because modprobe treats the two as equal.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Kind {
    Blacklist(String),
    /// An `install` command that runs instead of loading the modules that match the pattern.
    Install(String),
    /// An `alias` that redirects requests for the names that match the pattern.
    Alias {
        pattern: String,
        target: String,
    },
}

impl Rule {
    /// Returns whether the rule forbids the module `name`, which the kernel requests as `alias`.
    ///
    /// A `blacklist` rule counts, although `modprobe NAME` ignores it, because it states that the
    /// module must not be loaded automatically.
    pub fn forbids(&self, name: &str, alias: &str) -> bool {
        let names = [name, alias].map(normalize);
        let matches = |pattern: &str| {
            glob::Pattern::new(pattern).is_ok_and(|it| names.iter().any(|name| it.matches(name)))
        };
        match &self.kind {
            Kind::Blacklist(module) => *module == names[0],
            Kind::Install(pattern) => matches(pattern),
            Kind::Alias { pattern, target } => *target != names[0] && matches(pattern),
        }
    }
}

/// Returns the rules in a modprobe.d file that can forbid a module. `path` is recorded as their
/// source.
pub fn parse_file(path: &str, content: &str) -> Vec<Rule> {
    let content = content.replace("\\\n", "");
    let rules = content.lines().filter_map(|line| {
        let words: Vec<_> = line.split_ascii_whitespace().collect();
        let kind = match words.as_slice() {
            ["blacklist", module, ..] => Kind::Blacklist(normalize(module)),
            ["install", pattern, command @ ..] if !command.is_empty() && !loads_module(command) => {
                Kind::Install(normalize(pattern))
            }
            ["alias", pattern, target, ..] => Kind::Alias {
                pattern: normalize(pattern),
                target: normalize(target),
            },
            _ => return None,
        };
        Some(Rule {
            source: path.to_owned(),
            text: words.join(" "),
            kind,
        })
    });
    rules.collect()
}

/// Returns the rules in the kernel parameters `modprobe.blacklist=`, which modprobe applies, and
/// `module_blacklist=`, which the kernel applies.
pub fn parse_command_line(line: &str) -> Vec<Rule> {
    let mut rules = Vec::new();
    for parameter in line.replace('"', "").split_ascii_whitespace() {
        if let Some((key, modules)) = parameter.split_once('=')
            && matches!(
                normalize(key).as_str(),
                "modprobe.blacklist" | "module_blacklist"
            )
        {
            rules.extend(modules.split(',').map(|module| Rule {
                source: COMMAND_LINE.to_owned(),
                text: format!("{key}={module}"),
                kind: Kind::Blacklist(normalize(module)),
            }));
        }
    }
    rules
}

/// Returns the rule that forbids all modules, given the sysctls `kernel.modules_disabled` and
/// `kernel.modprobe`. The latter names the program that loads a module on demand.
pub fn parse_sysctls(modules_disabled: &str, modprobe: &str) -> Option<Rule> {
    let (text, source) = match modprobe.rsplit('/').next() {
        _ if modules_disabled == "1" => (
            "kernel.modules_disabled=1".to_owned(),
            "the host's sysctls, until the next boot",
        ),
        Some("" | "true" | "false") => {
            (format!("kernel.modprobe={modprobe}"), "the host's sysctls")
        }
        _ => return None,
    };
    Some(Rule {
        source: source.to_owned(),
        text,
        kind: Kind::Install("*".to_owned()),
    })
}

/// Returns whether an `install` command still loads its module, and so is only a wrapper.
fn loads_module(command: &[&str]) -> bool {
    let words = command.iter().take_while(|word| !word.starts_with('#'));
    let words: Vec<_> = words.map(|word| word.trim_matches(';')).collect();
    let runs = |program| {
        words
            .iter()
            .any(|it| it.rsplit('/').next() == Some(program))
    };
    let skips_rule = words.contains(&"--ignore-install") || words.contains(&"-i");
    runs("insmod") || (runs("modprobe") && skips_rule)
}

fn normalize(name: &str) -> String {
    let mut in_range = false;
    let characters = name.chars().map(|character| {
        in_range = (in_range || character == '[') && character != ']';
        if character == '-' && !in_range {
            '_'
        } else {
            character
        }
    });
    characters.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forbids_esp4(rules: &[Rule]) -> bool {
        let mut rules = rules.iter();
        rules.any(|rule| rule.forbids("esp4", "xfrm-type-2-50"))
    }

    #[test]
    fn sysctls_that_disable_loading_forbid_every_module() {
        assert_eq!(parse_sysctls("0", "/sbin/modprobe"), None);
        for (disabled, program) in [("1", "/sbin/modprobe"), ("0", ""), ("0", "/bin/false")] {
            let rule = parse_sysctls(disabled, program).unwrap();
            assert!(rule.forbids("esp4", "xfrm-type-2-50"), "{rule:?}");
        }
    }

    #[test]
    fn every_way_to_forbid_a_module_is_recognized() {
        for content in [
            "install esp4 /bin/false",
            "install esp4 /bin/true # not modprobe --ignore-install",
            "# a comment\n\tinstall  esp4 \\\n /usr/bin/logger blocked\r\n",
            "install esp[4-6] /bin/false",
            "install xfrm-type-* /bin/false",
            "blacklist esp4",
            "alias esp4 off",
            "alias xfrm_type_2_50 off",
        ] {
            assert!(forbids_esp4(&parse_file("f", content)), "{content}");
        }
        for line in [
            "quiet modprobe.blacklist=rxrpc,esp4 ro\n",
            "module_blacklist=\"esp4\"",
        ] {
            assert!(forbids_esp4(&parse_command_line(line)), "{line}");
        }
    }

    #[test]
    fn unrelated_or_harmless_modprobe_rules_do_not_forbid_esp4() {
        for content in [
            "# install esp4 /bin/false",
            "install esp4",
            "install esp4_offload /bin/false",
            "install esp4 /sbin/modprobe --ignore-install esp4 && logger loaded",
            "blacklist esp6",
            "alias xfrm-type-2-50 esp4",
            "options esp4 x=1",
        ] {
            assert!(!forbids_esp4(&parse_file("f", content)), "{content}");
        }
        assert!(!forbids_esp4(&parse_command_line("blacklist=esp4 esp4")));
    }

    #[test]
    fn hyphen_and_underscore_name_the_same_module() {
        let rules = parse_file("/etc/modprobe.d/a.conf", "blacklist  xfrm-interface");
        assert!(rules[0].forbids("xfrm_interface", "rtnl-link-xfrm"));
        assert_eq!(rules[0].text, "blacklist xfrm-interface");
        assert_eq!(rules[0].source, "/etc/modprobe.d/a.conf");
    }
}
