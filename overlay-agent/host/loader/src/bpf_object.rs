//! The BPF object file that `build.rs` embeds in this binary.

include!(concat!(env!("OUT_DIR"), "/bpf_object.rs"));

#[cfg(test)]
mod tests {
    use super::BPF_OBJECT;

    /// Linux 6.1 can delete a live branch after the call of a static function (see `subprog` in
    /// `overlay-ebpf`). Only static functions have mangled names.
    #[test]
    fn bpf_object_has_no_static_function() {
        let object = aya_obj::Object::parse(BPF_OBJECT).unwrap();
        let names = Vec::from_iter(object.functions.values().map(|it| it.name.as_str()));
        assert!(names.contains(&"fib_lookup"), "{names:?}");
        let is_mangled = |name: &&str| name.starts_with("_R") || name.starts_with("_ZN");
        let mangled = Vec::from_iter(names.into_iter().filter(is_mangled));
        assert!(
            mangled.is_empty(),
            "make these global or inline: {mangled:?}"
        );
    }
}
