//! Describes the functions of the C library that are intercepted.

use std::ffi::c_int;

use libc::{O_ACCMODE, O_CREAT, O_TRUNC};

/// Describes an intercepted C function: what it does, and the zero-based positions of the arguments
/// of interest.
#[derive(Clone, Copy)]
pub(super) enum Shape {
    /// The function changes nothing, and returns -1 if it fails.
    Query {
        path: usize,
    },
    /// Like `Query`, but the argument before the path is a directory descriptor, as in `faccessat`.
    QueryAt {
        path: usize,
    },
    /// The function needs a file at its path, and resolves that.
    Check,
    Remove,
    RemoveAt,
    /// The arguments are a path and flags, as in `open`.
    Open,
    OpenAt,
    /// The mode string comes after the path, as in `fopen`.
    Fopen,
    Create,
    MakeDirectory,
    MakeDirectoryAt,
    /// The file at the first path is linked to the second.
    Link,
    LinkAt,
    /// A symbolic link to the first path is made at the second.
    Symlink,
    SymlinkAt,
    Rename,
    RenameAt {
        has_flags: bool,
    },
    /// The arguments are a descriptor and a command, which may be one of these that take a lock.
    Lock(&'static [c_int]),
    List,
    ListAt,
    Search,
    Execute {
        arguments: usize,
    },
    CommandDirectory,
    Shell,
    /// Like `Shell`, but it also waits for the command.
    System,
    Load,
    Variable,
    /// Only a failure of the function is of interest.
    Fallible(Failure),
}

/// How a function reports a failure.
#[derive(Clone, Copy)]
pub(super) enum Failure {
    /// It returns -1, and sets `errno`.
    Errno,
    /// Like `Errno`, and it writes to the file descriptor at this position.
    Write { file: usize },
    /// It returns a null pointer, and sets `errno`.
    Null,
    /// It returns less than its third argument, and sets `errno`.
    Count,
    /// It returns the error's number, and its first argument is a file descriptor.
    Allocate,
    /// It returns the status of a command.
    Status,
    /// It stores the status of a command through its second argument, as `waitpid` does.
    Wait,
}

impl Shape {
    /// Whether the call changes nothing. Its result then tells for free whether the file exists.
    pub(super) const fn is_query(self, arguments: Arguments) -> bool {
        match self.open_flags(arguments) {
            Some(flags) => flags & (O_ACCMODE | O_CREAT | O_TRUNC) == 0,
            None => matches!(self, Self::Query { .. } | Self::QueryAt { .. }),
        }
    }

    pub(super) const fn open_flags(self, arguments: Arguments) -> Option<c_int> {
        match self {
            Self::Open => Some(arguments[1] as c_int),
            Self::OpenAt => Some(arguments[2] as c_int),
            _ => None,
        }
    }

    /// How the function reports a failure, if a full disk can cause one.
    pub(super) const fn failure(self) -> Option<Failure> {
        match self {
            Self::Fallible(failure) => Some(failure),
            Self::Open
            | Self::OpenAt
            | Self::Create
            | Self::MakeDirectory
            | Self::MakeDirectoryAt
            | Self::Link
            | Self::LinkAt
            | Self::Rename
            | Self::RenameAt { .. } => Some(Failure::Errno),
            Self::Fopen => Some(Failure::Null),
            Self::System => Some(Failure::Status),
            _ => None,
        }
    }
}

/// The raw arguments of an intercepted function. Each such function takes at most six integers or
/// pointers, and returns one. The arguments are passed in registers, even for the variadic `open`.
pub(super) type Arguments = [usize; 6];
