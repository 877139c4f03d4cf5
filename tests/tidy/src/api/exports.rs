//! Lists the paths that a library crate exports, by reading its sources.
//!
//! This follows modules, `use` declarations and inherent methods. It does not see the items that a
//! macro or the schema generates, nor those that exist only in tests or on macOS.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use syn::spanned::Spanned as _;
use syn::{Attribute, ImplItem, Item, UseTree, Visibility};

/// The line that hides an item from the documentation and marks it as internal.
pub const MARK: &str = "#[doc(hidden)] // internal";

/// One exported path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Export {
    /// The path that other crates use, starting with the crate's name.
    pub path: String,
    /// The path at which the item is defined.
    pub definition: String,
    /// The file and the line of the item, or of its re-export.
    pub place: (PathBuf, usize),
    /// Whether it is a module.
    pub is_module: bool,
    /// Whether it is a method or a constant of a type.
    pub is_method: bool,
    /// Whether it or anything on its path has the [`MARK`].
    pub is_internal: bool,
}

/// The exports of a crate.
#[derive(Debug, Default)]
pub struct Exports {
    /// Each exported path.
    pub all: Vec<Export>,
    /// The names that each module declares, by the module's path.
    modules: BTreeMap<Vec<String>, Vec<Name>>,
    /// The methods, each with the module of its `impl` block and the type as that block names it.
    methods: Vec<(Vec<String>, Vec<String>, Name)>,
}

/// A name that a module defines or imports.
#[derive(Debug, Clone)]
struct Name {
    /// `*` for a glob.
    name: String,
    /// The imported path, as written.
    import: Option<Vec<String>>,
    is_public: bool,
    is_internal: bool,
    place: (PathBuf, usize),
}

/// One path of a `use` declaration, and the name that it gets.
pub(super) struct Leaf {
    pub(super) path: Vec<String>,
    name: String,
}

struct File<'a> {
    path: &'a Path,
    lines: Vec<&'a str>,
}

impl File<'_> {
    /// Returns whether an attribute is the mark of an internal item, including its comment.
    fn is_mark(&self, attribute: &Attribute) -> bool {
        self.lines.get(attribute.span().start().line - 1).is_some_and(|line| line.trim() == MARK)
    }

    fn name(&self, name: &str, attributes: &[Attribute], visibility: &Visibility) -> Name {
        Name {
            name: name.to_owned(),
            import: None,
            is_public: matches!(visibility, Visibility::Public(_)) && is_compiled(attributes),
            is_internal: attributes.iter().any(|attribute| self.is_mark(attribute)),
            place: (self.path.to_owned(), visibility.span().start().line),
        }
    }
}

impl Exports {
    /// Reads the crate whose root is the file `root`.
    pub fn of(crate_name: &str, root: &Path) -> Result<Self> {
        let mut exports = Self::default();
        exports.read(root, root.parent().unwrap_or(root), &[])?;
        exports.export(&[], crate_name, &mut Vec::new(), None);
        Ok(exports)
    }

    fn read(&mut self, path: &Path, children: &Path, module: &[String]) -> Result<()> {
        let text =
            std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
        let parsed =
            syn::parse_file(&text).with_context(|| format!("reading {}", path.display()))?;
        self.declare(&parsed.items, &File { path, lines: text.lines().collect() }, children, module)
    }

    fn declare(
        &mut self,
        items: &[Item],
        file: &File<'_>,
        children: &Path,
        module: &[String],
    ) -> Result<()> {
        let mut names = Vec::new();
        for item in items {
            let (ident, attributes, visibility) = match item {
                Item::Const(item) => (&item.ident, &item.attrs, &item.vis),
                Item::Enum(item) => (&item.ident, &item.attrs, &item.vis),
                Item::Fn(item) => (&item.sig.ident, &item.attrs, &item.vis),
                Item::Mod(item) => (&item.ident, &item.attrs, &item.vis),
                Item::Static(item) => (&item.ident, &item.attrs, &item.vis),
                Item::Struct(item) => (&item.ident, &item.attrs, &item.vis),
                Item::Trait(item) => (&item.ident, &item.attrs, &item.vis),
                Item::Type(item) => (&item.ident, &item.attrs, &item.vis),
                Item::Use(import) => {
                    names.extend(leaves(&import.tree, Vec::new()).into_iter().map(|leaf| Name {
                        import: Some(leaf.path),
                        ..file.name(&leaf.name, &import.attrs, &import.vis)
                    }));
                    continue;
                }
                Item::Impl(block) if block.trait_.is_none() && is_compiled(&block.attrs) => {
                    self.declare_methods(block, file, module);
                    continue;
                }
                _ => continue,
            };

            let name = ident.to_string();
            names.push(file.name(&name, attributes, visibility));

            // Descend into a child module, unless an attribute may have moved its file.
            let has_path = attributes.iter().any(|attribute| {
                ["path", "cfg_attr"].iter().any(|name| attribute.path().is_ident(name))
            });
            if let Item::Mod(child) = item
                && is_compiled(attributes)
                && !has_path
            {
                let dir = children.join(&name);
                let path = [module, &[name]].concat();
                match &child.content {
                    Some((_, items)) => self.declare(items, file, &dir, &path)?,
                    None => self.read(&dir.with_extension("rs"), &dir, &path)?,
                }
            }
        }

        self.modules.insert(module.to_vec(), names);
        Ok(())
    }

    fn declare_methods(&mut self, block: &syn::ItemImpl, file: &File<'_>, module: &[String]) {
        let syn::Type::Path(owner) = &*block.self_ty else { return };
        let owner: Vec<_> = owner.path.segments.iter().map(|part| part.ident.to_string()).collect();
        for item in &block.items {
            let method = match item {
                ImplItem::Fn(item) => {
                    file.name(&item.sig.ident.to_string(), &item.attrs, &item.vis)
                }
                ImplItem::Const(item) => file.name(&item.ident.to_string(), &item.attrs, &item.vis),
                _ => continue,
            };
            if method.is_public {
                self.methods.push((module.to_vec(), owner.clone(), method));
            }
        }
    }

    /// Returns where the item is defined that `module` calls `path`, unless another crate has it.
    fn resolve(&self, module: &[String], path: &[String], depth: u32) -> Option<Vec<String>> {
        let Some((first, rest)) = path.split_first() else { return Some(module.to_vec()) };

        // Globs can import each other, so the search needs a limit.
        let depth = depth.checked_sub(1)?;

        let next = match first.as_str() {
            "crate" => Vec::new(),
            "self" => module.to_vec(),
            "super" => module.split_last()?.1.to_vec(),
            _ => {
                // A name that the module declares or imports hides the same name from a glob.
                let names = self.modules.get(module)?;
                let mut named = names.iter().filter(|name| name.name == *first);
                let definition = named.find_map(|name| match &name.import {
                    None => Some([module, &path[..1]].concat()),
                    Some(import) => self.resolve(module, import, depth),
                });
                let mut globs = names.iter().filter(|name| name.name == "*");
                definition.or_else(|| {
                    globs.find_map(|glob| {
                        let source = self.resolve(module, glob.import.as_ref()?, depth)?;
                        self.resolve(&source, &path[..1], depth)
                    })
                })?
            }
        };
        self.resolve(&next, rest, depth)
    }

    /// Adds the public names of a module below `prefix`. `outer` has the modules being exported.
    fn export(
        &mut self,
        module: &[String],
        prefix: &str,
        outer: &mut Vec<Vec<String>>,
        through: Option<&Name>,
    ) {
        const DEPTH_MAX: u32 = 16;
        if outer.iter().any(|known| known == module) {
            return;
        }
        outer.push(module.to_vec());

        let names = self.modules.get(module).cloned().unwrap_or_default();
        for mut name in names.into_iter().filter(|name| name.is_public && name.name != "_") {
            name.is_internal |= through.is_some_and(|outer| outer.is_internal);
            let written = name.import.clone().unwrap_or_else(|| vec![name.name.clone()]);
            let definition = match name.import {
                None => Some([module, &written].concat()),
                Some(_) => self.resolve(module, &written, DEPTH_MAX),
            };
            if name.name == "*" {
                if let Some(source) = &definition {
                    self.export(source, prefix, outer, Some(&name));
                }
                continue;
            }

            let path = format!("{prefix}::{}", name.name);
            let definition = definition.unwrap_or(written);
            name.is_internal |= self.is_marked(&definition);
            let is_module = self.modules.contains_key(&definition);
            let export = Export {
                path: path.clone(),
                definition: definition.join("::"),
                place: name.place.clone(),
                is_module,
                is_method: false,
                is_internal: name.is_internal,
            };

            // A type's methods are exported under each of its paths.
            let methods = self.methods.iter().filter(|(module, owner, _)| {
                self.resolve(module, owner, DEPTH_MAX).as_ref() == Some(&definition)
            });
            let methods = methods.map(|(_, _, method)| Export {
                path: format!("{path}::{}", method.name),
                definition: format!("{}::{}", export.definition, method.name),
                place: method.place.clone(),
                is_module: false,
                is_method: true,
                is_internal: export.is_internal || method.is_internal,
            });
            let methods: Vec<Export> = methods.collect();
            self.all.push(export);
            self.all.extend(methods);
            if is_module {
                self.export(&definition, &path, outer, Some(&name));
            }
        }
        outer.pop();
    }

    fn is_marked(&self, definition: &[String]) -> bool {
        let Some((last, module)) = definition.split_last() else { return false };
        let mut names = self.modules.get(module).into_iter().flatten();
        names.any(|name| name.name == *last && name.is_internal)
    }

    /// Returns the exported paths.
    pub fn paths(&self) -> BTreeSet<&str> {
        self.all.iter().map(|export| export.path.as_str()).collect()
    }
}

/// Returns whether an item is part of an ordinary build on Linux.
fn is_compiled(attributes: &[Attribute]) -> bool {
    let conditions = attributes.iter().filter(|attribute| attribute.path().is_ident("cfg"));
    let mut conditions = conditions.filter_map(|attribute| attribute.meta.require_list().ok());
    conditions.all(|condition| {
        let text = condition.tokens.to_string();
        text.starts_with("not") != text.contains("linux")
    })
}

/// Returns the paths of a `use` tree that continues `path`.
pub(super) fn leaves(tree: &UseTree, mut path: Vec<String>) -> Vec<Leaf> {
    let (ident, name) = match tree {
        UseTree::Path(step) => {
            path.push(step.ident.to_string());
            return leaves(&step.tree, path);
        }
        UseTree::Group(group) => {
            return group.items.iter().flat_map(|tree| leaves(tree, path.clone())).collect();
        }
        UseTree::Glob(_) => return vec![Leaf { path, name: "*".to_owned() }],
        UseTree::Name(leaf) => (&leaf.ident, None),
        UseTree::Rename(leaf) => (&leaf.ident, Some(leaf.rename.to_string())),
    };
    if ident != "self" {
        path.push(ident.to_string());
    }
    let name = name.or_else(|| path.last().cloned()).unwrap_or_default();
    vec![Leaf { path, name }]
}
