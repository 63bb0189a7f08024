//! The Python files of a project, and what a dotted name in one of them stands for.
//!
//! A name is followed through imports, re-exports and star imports to the top-level statements that
//! bind it. Files are parsed only when a name leads to them.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use dagmar_types::ids::Digest;

use crate::fingerprint::effects::ANY_ATTRIBUTE;
use crate::fingerprint::outline::{Form, Outline, Part, Role};
use crate::fingerprint::outline_of;
use crate::fingerprint::references::Import;
use crate::fingerprint::syntax::digest;
use crate::fingerprint::targets::Targets;

/// Limits the work for all steps of a project, whose sources are untrusted. A unit is one lookup,
/// or one byte that is parsed.
const WORK_MAX: usize = 20_000_000;

/// Returns the source of a file.
type Read<'a> = Box<dyn Fn(&Path) -> Option<Vec<u8>> + 'a>;

pub struct PythonProject<'a> {
    pub(crate) files: Vec<File>,
    /// Of the paths and the contents of all files.
    hash: Digest,
    /// The file of each module, by its location: `src/shop` for `src/shop/__init__.py`, and
    /// `src/shop/tax` for `src/shop/tax.py`. None for a directory without `__init__.py`.
    locations: HashMap<PathBuf, Option<usize>>,
    /// The locations by their last component.
    by_name: HashMap<String, Vec<PathBuf>>,
    read: Read<'a>,
    work: Cell<usize>,
    /// What statements change on import, by the hash of the search path. Steps share most of it.
    pub(crate) targets: RefCell<HashMap<(Digest, Statement), Rc<Targets>>>,
}

pub(crate) struct File {
    pub(crate) path: PathBuf,
    pub(crate) hash: Digest,
    /// None if the source cannot be parsed.
    module: OnceCell<Option<Module>>,
}

pub(crate) struct Module {
    outline: Arc<Outline>,
    /// The indices of the parts that bind each name, or `*` for star imports.
    pub(crate) bindings: HashMap<String, Vec<usize>>,
    /// The names that functions and classes may bind, as with `global`.
    pub(crate) bound_in_functions: HashSet<String>,
}

/// A top-level statement.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Statement {
    pub(crate) file: usize,
    index: usize,
}

/// A global name of a module.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Global {
    pub(crate) file: usize,
    pub(crate) name: String,
}

/// Where a dotted name ends: `models.Net.size` ends at the class `Net`, with the attribute `size`.
pub(crate) struct Binding {
    pub(crate) global: Global,
    /// Without imports. Empty for a builtin, and for a name that only a function assigns.
    pub(crate) statements: Vec<Statement>,
    pub(crate) attribute: Option<String>,
}

/// Everything that a dotted name may stand for.
#[derive(Default)]
pub(crate) struct Meaning<'p> {
    pub(crate) bindings: Vec<Binding>,
    /// The imports on the way.
    pub(crate) imports: Vec<(Statement, &'p Import)>,
    /// The files on the way.
    pub(crate) files: Vec<usize>,
    /// The locations of the modules that the name stands for as a whole.
    pub(crate) modules: Vec<PathBuf>,
    /// Whether the name leads into a file that cannot be parsed.
    pub(crate) is_unknown: bool,
}

impl Meaning<'_> {
    /// Whether a statement of the project defines the name.
    pub fn is_defined(&self) -> bool {
        self.bindings
            .iter()
            .any(|found| !found.statements.is_empty())
    }
}

/// A dotted name that has yet to be looked up in the module at a location.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Lookup {
    location: PathBuf,
    name: Vec<String>,
}

impl<'a> PythonProject<'a> {
    /// `files` has the path and the hash of every `.py` file.
    pub fn new(
        files: Vec<(PathBuf, Digest)>,
        read: impl Fn(&Path) -> Option<Vec<u8>> + 'a,
    ) -> Self {
        let mut locations = HashMap::new();
        for (number, (path, _)) in files.iter().enumerate() {
            for directory in path.ancestors().skip(1) {
                locations.entry(directory.to_owned()).or_insert(None);
            }
            // A package hides a module of the same name.
            let file = locations.entry(location_of(path)).or_insert(None);
            if file.is_none() || path.ends_with("__init__.py") {
                *file = Some(number);
            }
        }

        let mut by_name: HashMap<String, Vec<PathBuf>> = HashMap::new();
        for location in locations.keys() {
            let name = location.file_name().unwrap_or_default().to_string_lossy();
            let namesakes = by_name.entry(name.into_owned()).or_default();
            namesakes.push(location.clone());
        }

        let hash = digest(&files);
        let files = files.into_iter().map(|(path, hash)| File {
            path,
            hash,
            module: OnceCell::new(),
        });
        PythonProject {
            files: files.collect(),
            hash,
            locations,
            by_name,
            read: Box::new(read),
            work: Cell::new(0),
            targets: RefCell::default(),
        }
    }

    /// Whether both projects have the same files, byte for byte.
    pub fn has_files_of(&self, other: &PythonProject<'_>) -> bool {
        self.hash == other.hash
    }

    /// Counts work. Returns false once there has been too much.
    pub(crate) fn spend(&self, work: usize) -> bool {
        self.work.set(self.work.get().saturating_add(work));
        self.work.get() <= WORK_MAX
    }

    pub(crate) fn module(&self, file: usize) -> Option<&Module> {
        let File { path, hash, module } = &self.files[file];
        let read = || {
            if !self.spend(1) {
                return None;
            }
            let source = (self.read)(path)?;
            self.spend(source.len()).then_some(source)
        };
        let parse = || Some(Module::new(outline_of(*hash, read).ok()??));
        module.get_or_init(parse).as_ref()
    }

    /// The statements of a file that a step runs when it imports the file.
    pub(crate) fn statements(&self, file: usize) -> Vec<(Statement, &Part)> {
        let parts = self.module(file).into_iter().flat_map(Module::parts);
        parts
            .map(|(index, part)| (Statement { file, index }, part))
            .collect()
    }

    pub(crate) fn part(&self, statement: Statement) -> &Part {
        let module = self.module(statement.file);
        let module = module.expect("a statement is from a parsed file");
        &module.outline.parts[statement.index]
    }

    /// The file of the module at a location, and the files of its submodules.
    pub(crate) fn files_at(&self, location: &Path) -> Vec<usize> {
        self.spend(self.files.len());
        let is_inside = |file: &usize| location_of(&self.files[*file].path).starts_with(location);
        (0..self.files.len()).filter(is_inside).collect()
    }
}

impl Module {
    fn new(outline: Arc<Outline>) -> Module {
        let mut bindings: HashMap<String, Vec<usize>> = HashMap::new();
        let mut bound_in_functions = HashSet::new();
        for (index, part) in imported_parts(&outline) {
            if part.name.is_some() {
                bound_in_functions.extend(part.references.bound.iter().cloned());
            }
            // What a function declares `global` is bound only when it is called.
            let names = match &part.name {
                Some(name) => vec![name],
                None => Vec::from_iter(part.references.bound.iter()),
            };
            for name in names {
                bindings.entry(name.clone()).or_default().push(index);
            }
        }
        Module {
            outline,
            bindings,
            bound_in_functions,
        }
    }

    fn parts(&self) -> impl Iterator<Item = (usize, &Part)> {
        imported_parts(&self.outline)
    }

    fn binders(&self, name: &str) -> &[usize] {
        self.bindings.get(name).map_or(&[], Vec::as_slice)
    }
}

fn imported_parts(outline: &Outline) -> impl Iterator<Item = (usize, &Part)> {
    let parts = outline.parts.iter().enumerate();
    parts.filter(|(_, part)| !matches!(part.role, Role::MainBlock | Role::Launch(_)))
}

fn location_of(file: &Path) -> PathBuf {
    match file.parent() {
        Some(package) if file.ends_with("__init__.py") => package.to_owned(),
        _ => file.with_extension(""),
    }
}

/// Looks names up as a step with a certain search path would.
#[derive(Clone, Copy)]
pub(crate) struct Resolver<'p> {
    pub(crate) project: &'p PythonProject<'p>,
    /// Directories of the project.
    pub(crate) search_path: &'p [PathBuf],
}

impl<'p> Resolver<'p> {
    /// What `name` stands for in the module with an absolute, dotted name.
    pub fn in_module(self, module: &str, name: &str) -> Meaning<'p> {
        let locations = self.find_module(module);
        let files = self.files_on_the_way(&locations, module);
        let name = [name.to_owned()];
        let mut meaning = self.look_up(lookups(locations, &name), Meaning::default());
        meaning.files.extend(files);
        meaning
    }

    pub fn has_module(self, module: &str) -> bool {
        let locations = self.find_module(module);
        locations.iter().any(|found| self.file_at(found).is_some())
    }

    /// What a global name of a file stands for.
    pub fn in_file(self, file: usize, name: &[String]) -> Meaning<'p> {
        self.look_up(vec![self.lookup_in(file, name)], Meaning::default())
    }

    /// What a name stands for in a statement, which may have imports of its own.
    pub fn in_statement(self, statement: Statement, name: &[String]) -> Meaning<'p> {
        let mut meaning = Meaning::default();
        let mut pending = vec![self.lookup_in(statement.file, name)];
        self.follow_imports(statement, name, &mut meaning, &mut pending);
        self.look_up(pending, meaning)
    }

    /// The files that an import in `file` runs.
    pub fn imported_files(self, file: usize, import: &Import) -> Vec<usize> {
        let locations = self.locations_of(file, import, &import.module);
        let mut files = self.files_on_the_way(&locations, &import.module);
        if let Some(member) = &import.member {
            let submodules = locations.iter().map(|location| location.join(member));
            files.extend(submodules.filter_map(|location| self.file_at(&location)));
        }
        files
    }

    fn lookup_in(self, file: usize, name: &[String]) -> Lookup {
        Lookup {
            location: location_of(&self.project.files[file].path),
            name: name.to_vec(),
        }
    }

    fn look_up(self, mut pending: Vec<Lookup>, mut meaning: Meaning<'p>) -> Meaning<'p> {
        let mut seen = HashSet::new();
        while let Some(lookup) = pending.pop()
            && self.project.spend(1 + lookup.name.len())
        {
            let file = self.file_at(&lookup.location);
            meaning.files.extend(file);
            let Some(first) = lookup.name.first().filter(|first| *first != ANY_ATTRIBUTE) else {
                meaning.modules.push(lookup.location);
                continue;
            };

            // `from . import tax` in a package leads back to the same lookup without finding
            // anything, and then means the submodule.
            let is_bound = match file {
                Some(file) if seen.insert(lookup.clone()) => {
                    self.look_in_file(file, &lookup.name, &mut meaning, &mut pending)
                }
                Some(_) => meaning.is_defined(),
                None => false,
            };
            if is_bound {
                continue;
            }
            let location = lookup.location.join(first);
            if self.project.locations.contains_key(&location) {
                let name = lookup.name[1..].to_vec();
                pending.push(Lookup { location, name });
            }
        }
        meaning
    }

    /// Returns whether the file binds the first part of `name`.
    fn look_in_file(
        self,
        file: usize,
        name: &[String],
        meaning: &mut Meaning<'p>,
        pending: &mut Vec<Lookup>,
    ) -> bool {
        let Some(module) = self.project.module(file) else {
            meaning.is_unknown = true;
            return false;
        };
        let binders = module.binders(&name[0]);
        let stars = module.binders("*");
        self.project.spend(binders.len() + stars.len());

        let mut statements = Vec::new();
        let mut last_definition = None;
        for &index in binders {
            let statement = Statement { file, index };
            let part = self.project.part(statement);
            if part.name.is_some() {
                last_definition = Some(index);
            } else {
                self.follow_imports(statement, name, meaning, pending);
            }
            if part.form != Form::Import {
                statements.push(statement);
            }
        }
        // A `def` or a `class` replaces what earlier star imports have bound.
        for &index in stars.iter().filter(|index| Some(**index) > last_definition) {
            self.follow_imports(Statement { file, index }, name, meaning, pending);
        }

        // A module's `__getattr__` provides the names that it does not bind, but no builtins.
        if binders.is_empty() && meaning.files.len() > 1 {
            let fallbacks = module.binders("__getattr__").iter();
            statements.extend(fallbacks.map(|&index| Statement { file, index }));
        }
        if binders.is_empty() || !statements.is_empty() {
            meaning.bindings.push(Binding {
                global: Global {
                    file,
                    name: name[0].clone(),
                },
                statements,
                attribute: name.get(1).cloned(),
            });
        }
        !binders.is_empty()
    }

    /// Queues a lookup for each import in a statement that may bind the first part of `name`.
    fn follow_imports(
        self,
        statement: Statement,
        name: &[String],
        meaning: &mut Meaning<'p>,
        pending: &mut Vec<Lookup>,
    ) {
        let imports = &self.project.part(statement).references.imports;
        self.project.spend(imports.len());
        for import in imports {
            let is_star = import.alias == "*";
            if !is_star && import.alias != name[0] {
                continue;
            }
            let module = if import.binds_package {
                &import.alias
            } else {
                &import.module
            };
            let locations = self.locations_of(statement.file, import, module);
            // A star import from the project matters only through the names that are found there.
            if !is_star || locations.is_empty() {
                meaning.imports.push((statement, import));
            }

            let inner = if is_star {
                name.to_vec()
            } else {
                Vec::from_iter(import.member.iter().chain(&name[1..]).cloned())
            };
            pending.extend(lookups(locations, &inner));
        }
    }

    fn locations_of(self, file: usize, import: &Import, module: &str) -> Vec<PathBuf> {
        if import.level == 0 {
            return self.find_module(module);
        }
        let path = &self.project.files[file].path;
        let package = path.ancestors().nth(import.level as usize);
        self.existing(package.map(|package| package.join(module.replace('.', "/"))))
    }

    /// If a module is not on the search path, then the code extends that path, or the project is
    /// installed. Every module of that name counts then.
    fn find_module(self, module: &str) -> Vec<PathBuf> {
        let relative = module.replace('.', "/");
        let on_path = self.existing(self.search_path.iter().map(|dir| dir.join(&relative)));
        // A mere directory, such as one with scripts, does not hide a package elsewhere.
        if on_path.iter().any(|found| self.file_at(found).is_some()) {
            return on_path;
        }

        let first = module.split('.').next().unwrap_or_default();
        let namesakes = self.project.by_name.get(first).into_iter().flatten();
        self.existing(namesakes.map(|location| location.with_file_name(&relative)))
    }

    fn existing(self, locations: impl IntoIterator<Item = PathBuf>) -> Vec<PathBuf> {
        let mut locations = Vec::from_iter(locations);
        self.project.spend(locations.len());
        locations.retain(|location| self.project.locations.contains_key(location));
        locations
    }

    /// The files of a module and of the packages in its dotted name, which Python imports first.
    fn files_on_the_way(self, locations: &[PathBuf], module: &str) -> Vec<usize> {
        let depth = module.split('.').count();
        let packages = locations
            .iter()
            .flat_map(|location| location.ancestors().take(depth));
        packages.filter_map(|path| self.file_at(path)).collect()
    }

    fn file_at(self, location: &Path) -> Option<usize> {
        *self.project.locations.get(location)?
    }
}

fn lookups(locations: Vec<PathBuf>, name: &[String]) -> Vec<Lookup> {
    let lookup = |location| Lookup {
        location,
        name: name.to_vec(),
    };
    locations.into_iter().map(lookup).collect()
}
