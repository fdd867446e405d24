//! Adapts the BPF object to a kernel without BTF, such as that of Raspberry Pi OS.
//!
//! The global functions take the program's context as an argument. The verifier recognizes that type
//! by comparing it with the kernel's own BTF. Since Linux 6.8, it also accepts a `void *` with the
//! declaration tag `arg:ctx` (`btf_prepare_func_args` in kernel/bpf/btf.c). The format is described in
//! Documentation/bpf/btf.rst.

use std::{borrow::Cow, collections::BTreeSet, path::Path};

use aya::util::KernelVersion;
use object::{NativeEndian, Object as _, ObjectSection as _, read::elf::ElfFile64};

use super::error::BpfError;

const CONTEXT_TYPES: [&[u8]; 2] = [b"__sk_buff", b"xdp_md"];
const TAG: &[u8] = b"arg:ctx\0";

/// The values of `BTF_KIND_*` that this module reads or writes.
const POINTER: u32 = 2;
const STRUCT: u32 = 4;
const FUNCTION: u32 = 12;
const DECLARATION_TAG: u32 = 17;

/// Size of `Elf64_Shdr` in bytes, and the offset of its adjacent fields `sh_offset` and `sh_size`.
const SECTION_HEADER_LEN: usize = 64;
const SECTION_RANGE_OFFSET: usize = 24;

/// Returns the object in the form that the running kernel needs.
pub(super) fn for_running_kernel(object: &[u8]) -> Result<Cow<'_, [u8]>, BpfError> {
    if !(lacks_btf(Path::new("/sys/kernel")) && accepts_tags()) {
        return Ok(Cow::Borrowed(object));
    }
    let tagged = tag_object(object).map(Cow::Owned);
    tagged.ok_or_else(|| BpfError::Object("its BTF section is missing or malformed".to_owned()))
}

/// Whether the kernel has no BTF, and is too old to load the programs without it.
pub fn lacks_required_btf() -> bool {
    lacks_btf(Path::new("/sys/kernel")) && !accepts_tags()
}

fn accepts_tags() -> bool {
    KernelVersion::current().is_ok_and(|it| it >= KernelVersion::new(6, 8, 0))
}

/// Whether the directory `/sys/kernel` shows that the kernel has no BTF. A container without sysfs
/// shows nothing.
fn lacks_btf(directory: &Path) -> bool {
    directory.exists() && matches!(directory.join("btf/vmlinux").try_exists(), Ok(false))
}

/// Appends the changed `.BTF` section to a copy of the object, and points the section header at it.
fn tag_object(object: &[u8]) -> Option<Vec<u8>> {
    let file = ElfFile64::<NativeEndian>::parse(object).ok()?;
    let section = file.section_by_name(".BTF")?;
    let btf = tag_btf_section(section.data().ok()?)?;

    let headers = usize::try_from(file.elf_header().e_shoff.get(NativeEndian)).ok()?;
    let field = headers + section.index().0 * SECTION_HEADER_LEN + SECTION_RANGE_OFFSET;
    let mut tagged = object.to_vec();
    tagged.resize(object.len().next_multiple_of(8), 0);
    let range = [tagged.len() as u64, btf.len() as u64];
    let range = bytemuck::bytes_of(&range);
    (tagged.get_mut(field..field + range.len())?).copy_from_slice(range);
    tagged.extend(btf);
    Some(tagged)
}

/// Returns a `.BTF` section with tagged context arguments, or `None` if `section` is malformed.
pub fn tag_btf_section(section: &[u8]) -> Option<Vec<u8>> {
    let mut btf = Btf::parse(section)?;
    btf.tag_context_arguments()?;
    Some(btf.to_bytes())
}

/// The content of a `.BTF` section.
struct Btf {
    /// The magic number, the version and the flags.
    preamble: u32,
    /// The type with ID 1 comes first.
    types: Vec<BtfType>,
    strings: Vec<u8>,
}

/// A `struct btf_type` and the words that follow it.
struct BtfType {
    name_offset: u32,
    info: u32,
    /// The ID of the type that this type refers to, or its size.
    target: u32,
    members: Vec<u32>,
}

impl BtfType {
    const fn kind(&self) -> u32 {
        self.info >> 24 & 0x1f
    }

    /// Returns the number of words after the `struct btf_type`, or `None` for an unknown kind.
    const fn member_words(&self) -> Option<usize> {
        let count = (self.info & 0xffff) as usize;
        Some(match self.kind() {
            // Pointers, forward declarations, aliases, modifiers, functions, floats and type tags
            POINTER | 7..=FUNCTION | 16 | 18 => 0,
            // Integers and variables
            1 | 14 | DECLARATION_TAG => 1,
            // Arrays
            3 => 3,
            // Enums and function prototypes
            6 | 13 => 2 * count,
            // Unions, data sections and 64-bit enums
            STRUCT | 5 | 15 | 19 => 3 * count,
            _ => return None,
        })
    }
}

impl Btf {
    const HEADER_LEN: usize = 24;

    fn parse(section: &[u8]) -> Option<Self> {
        let header: [u32; 6] = bytemuck::pod_read_unaligned(section.get(..Self::HEADER_LEN)?);
        let [_, header_len, types_at, types_len, strings_at, strings_len] =
            header.map(|it| it as usize);
        let part = |at: usize, length| section.get(header_len + at..)?.get(..length);
        let (words, _) = part(types_at, types_len)?.as_chunks();
        let mut words = words.iter().copied().map(u32::from_ne_bytes);
        let mut types = Vec::new();
        while let Some(name_offset) = words.next() {
            let mut next = BtfType {
                name_offset,
                info: words.next()?,
                target: words.next()?,
                members: Vec::new(),
            };
            let count = next.member_words()?;
            next.members.extend(words.by_ref().take(count));
            if next.members.len() < count {
                return None;
            }
            types.push(next);
        }
        Some(Self {
            preamble: header[0],
            types,
            strings: part(strings_at, strings_len)?.to_vec(),
        })
    }

    fn get(&self, id: u32) -> Option<&BtfType> {
        self.types.get(id.checked_sub(1)? as usize)
    }

    fn is_context_pointer(&self, pointer: &BtfType) -> bool {
        let is_context = |target: &BtfType| {
            let rest = self.strings.get(target.name_offset as usize..);
            let name = rest.and_then(|it| it.split(|byte| *byte == 0).next());
            target.kind() == STRUCT && name.is_some_and(|it| CONTEXT_TYPES.contains(&it))
        };
        pointer.kind() == POINTER && self.get(pointer.target).is_some_and(is_context)
    }

    /// Turns every pointer to a context into `void *`, and tags each argument of such a type. The
    /// existing types keep their IDs and offsets, to which other sections refer.
    fn tag_context_arguments(&mut self) -> Option<()> {
        let pointers = (1..).zip(&self.types);
        let pointers = pointers.filter(|(_, it)| self.is_context_pointer(it));
        let pointers: BTreeSet<u32> = pointers.map(|(id, _)| id).collect();
        let mut tags = Vec::new();
        for (id, function) in (1..).zip(&self.types).filter(|it| it.1.kind() == FUNCTION) {
            let (arguments, _) = self.get(function.target)?.members.as_chunks();
            for (index, [_name, argument_type]) in (0..).zip(arguments) {
                tags.extend(pointers.contains(argument_type).then(|| BtfType {
                    name_offset: self.strings.len() as u32,
                    info: DECLARATION_TAG << 24,
                    target: id,
                    members: vec![index],
                }));
            }
        }
        for id in pointers {
            self.types[id as usize - 1].target = 0;
        }
        self.types.extend(tags);
        self.strings.extend(TAG);
        Some(())
    }

    fn to_bytes(&self) -> Vec<u8> {
        let mut types = Vec::new();
        for it in &self.types {
            types.extend([it.name_offset, it.info, it.target]);
            types.extend(&it.members);
        }
        let types: &[u8] = bytemuck::cast_slice(&types);
        let (types_len, strings_len) = (types.len() as u32, self.strings.len() as u32);
        let header_len = Self::HEADER_LEN as u32;
        let header = [
            self.preamble,
            header_len,
            0,
            types_len,
            types_len,
            strings_len,
        ];
        [bytemuck::bytes_of(&header), types, &self.strings].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bpf_object::BPF_OBJECT;

    fn btf_section(object: &[u8]) -> &[u8] {
        let file = ElfFile64::<NativeEndian>::parse(object).unwrap();
        file.section_by_name(".BTF").unwrap().data().unwrap()
    }

    #[test]
    fn btf_section_round_trips() {
        let section = btf_section(BPF_OBJECT);
        assert!(Btf::parse(section).unwrap().to_bytes() == section);
    }

    #[test]
    fn tagged_object_has_tags_in_place_of_context_pointers() {
        let tagged = tag_object(BPF_OBJECT).unwrap();
        aya_obj::Object::parse(&tagged).unwrap();
        let btf = Btf::parse(btf_section(&tagged)).unwrap();
        assert!(!btf.types.iter().any(|it| btf.is_context_pointer(it)));
        let tags = Vec::from_iter(btf.types.iter().filter(|it| it.kind() == DECLARATION_TAG));
        assert!(tags.len() > crate::hook::PROGRAMS.len());
        for tag in tags {
            let prototype = btf.get(btf.get(tag.target).unwrap().target).unwrap();
            let argument = prototype.members[2 * tag.members[0] as usize + 1];
            let argument = btf.get(argument).unwrap();
            assert_eq!((argument.kind(), argument.target), (POINTER, 0));
        }
    }

    #[test]
    fn missing_btf_is_established_only_where_sysfs_is_mounted() {
        let sysfs = tempfile::tempdir().unwrap();
        let kernel = sysfs.path().join("kernel");
        assert!(!lacks_btf(&kernel));
        std::fs::create_dir_all(kernel.join("btf")).unwrap();
        assert!(lacks_btf(&kernel));
        std::fs::write(kernel.join("btf/vmlinux"), "").unwrap();
        assert!(!lacks_btf(&kernel));
    }
}
