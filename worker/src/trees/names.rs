//! What each tree of a batch is called, in messages and in the variables of its executors.

use allhands_variables::{
    ALLHANDS_FILES_TREE, ALLHANDS_FILES_TREE_COPY, ALLHANDS_FILES_TREE_LIBRARIES,
    ALLHANDS_FILES_TREE_ROOT, ALLHANDS_GLIBC_TREE, ALLHANDS_GLIBC_TREE_COPY,
    ALLHANDS_GLIBC_TREE_LIBRARIES, ALLHANDS_GLIBC_TREE_ROOT, ALLHANDS_LIBRARIES_TREE,
    ALLHANDS_LIBRARIES_TREE_COPY, ALLHANDS_LIBRARIES_TREE_ERROR, ALLHANDS_LIBRARIES_TREE_LIBRARIES,
    ALLHANDS_LIBRARIES_TREE_ROOT, ALLHANDS_PYTHON_TREE, ALLHANDS_PYTHON_TREE_COPY,
    ALLHANDS_PYTHON_TREE_ERROR, ALLHANDS_PYTHON_TREE_LIBRARIES, ALLHANDS_PYTHON_TREE_ROOT,
};

pub(super) struct TreeNames {
    pub(super) what: &'static str,
    /// The variable with the tree's stamp.
    pub(super) variable: &'static str,
    pub(super) root: &'static str,
    pub(super) copy: &'static str,
    pub(super) libraries: &'static str,
    /// `None` if an executor cannot start without the tree.
    pub(super) error: Option<&'static str>,
}

pub(super) const PYTHON: TreeNames = TreeNames {
    what: "Python environment",
    variable: ALLHANDS_PYTHON_TREE,
    root: ALLHANDS_PYTHON_TREE_ROOT,
    copy: ALLHANDS_PYTHON_TREE_COPY,
    libraries: ALLHANDS_PYTHON_TREE_LIBRARIES,
    error: Some(ALLHANDS_PYTHON_TREE_ERROR),
};

pub(super) const FILES: TreeNames = TreeNames {
    what: "files",
    variable: ALLHANDS_FILES_TREE,
    root: ALLHANDS_FILES_TREE_ROOT,
    copy: ALLHANDS_FILES_TREE_COPY,
    libraries: ALLHANDS_FILES_TREE_LIBRARIES,
    error: None,
};

pub(super) const LIBRARIES: TreeNames = TreeNames {
    what: "shared libraries",
    variable: ALLHANDS_LIBRARIES_TREE,
    root: ALLHANDS_LIBRARIES_TREE_ROOT,
    copy: ALLHANDS_LIBRARIES_TREE_COPY,
    libraries: ALLHANDS_LIBRARIES_TREE_LIBRARIES,
    error: Some(ALLHANDS_LIBRARIES_TREE_ERROR),
};

pub(super) const GLIBC: TreeNames = TreeNames {
    what: "C library",
    variable: ALLHANDS_GLIBC_TREE,
    root: ALLHANDS_GLIBC_TREE_ROOT,
    copy: ALLHANDS_GLIBC_TREE_COPY,
    libraries: ALLHANDS_GLIBC_TREE_LIBRARIES,
    error: None,
};
