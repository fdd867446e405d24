//! Explains why the kernel may have rejected an nftables request.

/// The expressions that need a module. The description of a rejected rule lists its expressions.
const MODULES: [(&str, &str); 8] = [
    ("ct", "nft_ct"),
    ("notrack", "nft_ct"),
    ("fib", "nft_fib_inet"),
    ("nat", "nft_nat"),
    ("masq", "nft_masq"),
    ("objref", "nft_objref"),
    ("flow_offload", "nft_flow_offload"),
    ("match", "nft_compat or xt_mark"),
];

/// Returns the text that follows the error for `action`, which is empty if `errno` has no typical
/// cause.
pub(super) fn hint(action: &str, errno: i32) -> String {
    match errno {
        libc::EPERM => {
            " (this requires root, or CAP_NET_ADMIN in this network namespace; a table that is \
             owned by another daemon can only be changed by that daemon)"
                .to_owned()
        }
        // The kernel does not say which expression it lacks.
        libc::ENOENT | libc::EOPNOTSUPP => {
            let modules = match needed_modules(action).join(" or ").as_str() {
                "" => "an nftables module".to_owned(),
                names => format!("the module {names}"),
            };
            format!(" (the kernel may lack {modules}, see `overlay doctor`)")
        }
        _ => String::new(),
    }
}

fn needed_modules(action: &str) -> Vec<&'static str> {
    if action.starts_with("create chain ") {
        // The other chain types are part of `nf_tables`.
        return vec!["nft_chain_nat"];
    }
    if action.starts_with("create flowtable ") {
        return vec!["nf_flow_table_inet"];
    }
    let rule = action.strip_prefix("add a rule (");
    let Some((expressions, _)) = rule.and_then(|it| it.split_once(')')) else {
        return Vec::new();
    };
    let used = MODULES.into_iter();
    let used = used.filter(|(name, _)| expressions.split(' ').any(|it| it == *name));
    let mut modules: Vec<_> = used.map(|(_, module)| module).collect();
    modules.dedup();
    modules
}

#[cfg(test)]
mod tests {
    use overlay_protocols::nftables::{
        Batch, Chain, Expression, Family, Position, Register, RuleBuilder, TableId,
    };

    use super::*;

    #[test]
    fn rejected_nftables_request_names_the_modules_that_it_needs() {
        let table = TableId::new(Family::INET, "overlay");
        let fib = Expression::Fib {
            flags: 1,
            result: 1,
            to: Register::FIRST,
        };
        let rule = RuleBuilder::default().then(fib);
        let rule = rule.then(Expression::Masquerade).build("nat");
        let chain = Chain {
            name: "nat".to_owned(),
            base: None,
        };
        let mut batch = Batch::default();
        batch.add_chain(&table, &chain);
        batch.add_rule(&table, &rule, Position::Last);
        batch.delete_table(&table);
        for (sequence, expected) in [
            (1, "lack the module nft_chain_nat,"),
            (2, "lack the module nft_fib_inet or nft_masq,"),
            (3, "lack an nftables module,"),
        ] {
            let text = hint(batch.action(sequence), libc::ENOENT);
            assert!(text.contains(expected), "{text}");
        }
    }
}
