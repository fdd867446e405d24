//! Explains why the kernel may have rejected an nftables request.

use overlay_nftables::Component;

/// Returns the name of the module that provides `component`, and the alias by which the kernel
/// requests that module.
pub const fn module(component: Component) -> (&'static str, &'static str) {
    match component {
        Component::Conntrack => ("nft_ct", "nft-expr-ct"),
        Component::Fib => ("nft_fib_inet", "nft-expr-1-fib"),
        Component::Nat => ("nft_nat", "nft-expr-nat"),
        Component::Masquerade => ("nft_masq", "nft-expr-masq"),
        Component::NamedCounter => ("nft_objref", "nft-expr-objref"),
        Component::FlowOffload => ("nft_flow_offload", "nft-expr-flow_offload"),
        Component::Xtables => ("nft_compat", "nft-expr-match"),
        Component::MarkMatch => ("xt_mark", "ipt_mark"),
        Component::NatChain => ("nft_chain_nat", "nft-chain-1-nat"),
        Component::Flowtable => ("nf_flow_table_inet", "nf-flowtable-1"),
    }
}

/// Returns the text that follows the error for a request that needs `components`. It is empty if
/// `errno` has no typical cause.
pub(super) fn hint(components: &[Component], errno: i32) -> String {
    match errno {
        libc::EPERM => {
            " (this requires root, or CAP_NET_ADMIN in this network namespace; a table that is \
             owned by another daemon can only be changed by that daemon)"
                .to_owned()
        }
        // The kernel does not say which expression it lacks.
        libc::ENOENT | libc::EOPNOTSUPP => {
            let names: Vec<_> = components.iter().map(|it| module(*it).0).collect();
            let modules = match names.join(" or ").as_str() {
                "" => "an nftables module".to_owned(),
                names => format!("the module {names}"),
            };
            format!(" (the kernel may lack {modules}, see `overlay doctor`)")
        }
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use overlay_nftables::{
        BaseChain, Batch, Chain, Expression, Family, Hook, Position, Register, RuleBuilder, TableId,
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
            base: Some(BaseChain::new("nat", Hook::POSTROUTING, 0)),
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
            let text = hint(&batch.components(sequence), libc::ENOENT);
            assert!(text.contains(expected), "{text}");
        }
    }
}
