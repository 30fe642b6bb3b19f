//! Checks a user's settings before they are sent. Oversized ones would fit into no message, or keep
//! the program's executors from starting.

use allhands_common::batch_end::BatchEnd;
use allhands_common::limit::{CANCEL_REASON_BYTES_MAX, SETTINGS_BYTES_MAX, VARIABLE_BYTES_MAX};
use allhands_common::options::Variables;
use allhands_common::policy::BatchSpec;

use crate::error::{Error, ErrorKind};

/// The output paths reach an executor in one variable, in hexadecimal. This is half of
/// [`VARIABLE_BYTES_MAX`], less the name. It counts a separator between two paths.
pub const OUTPUT_PATHS_BYTES_MAX: usize = 65_524;

/// Checks the settings of a batch.
///
/// # Errors
/// They are too large together, or one environment variable is.
pub fn check_spec(spec: &BatchSpec) -> Result<(), BatchEnd> {
    let refusal = |what: &str, bytes: usize, limit: usize| {
        Err(BatchEnd::Refused(format!(
            "{what} {bytes} bytes, the limit is {limit}; pass large values as arguments, or in files"
        )))
    };
    let bytes = spec.encoded_bytes_max();
    if bytes <= VARIABLE_BYTES_MAX {
        return Ok(());
    }

    let outputs = spec.options.surroundings.files.outputs.iter();
    let outputs = outputs.map(|path| path.as_bytes().len() + 1).sum::<usize>().saturating_sub(1);
    if outputs > OUTPUT_PATHS_BYTES_MAX {
        return Err(BatchEnd::Refused(format!(
            "the absolute paths of its outputs take {outputs} bytes, the limit is \
             {OUTPUT_PATHS_BYTES_MAX}; name their folder instead"
        )));
    }
    if bytes > SETTINGS_BYTES_MAX {
        return refusal("its environment variables and names take", bytes, SETTINGS_BYTES_MAX);
    }
    // Other options reach an executor as variables too.
    for (name, value) in Variables::from(spec.options.clone()) {
        let bytes = name.len() + value.len();
        if bytes > VARIABLE_BYTES_MAX {
            let what = format!("its environment variable {name:.100} takes");
            return refusal(&what, bytes, VARIABLE_BYTES_MAX);
        }
    }
    Ok(())
}

/// Checks the name of a job.
///
/// # Errors
/// It is too long.
pub fn check_job_name(name: &str) -> Result<(), Error> {
    let bytes = name.len();
    if bytes > SETTINGS_BYTES_MAX {
        let reason = format!("the job's name has {bytes} bytes, the limit is {SETTINGS_BYTES_MAX}");
        return Err(Error::new(ErrorKind::ProgramRefused { reason }));
    }
    Ok(())
}

/// Shortens the reason for cancelling a job. A refusal would leave the job running.
pub fn truncate_reason(mut reason: String) -> String {
    reason.truncate(reason.floor_char_boundary(CANCEL_REASON_BYTES_MAX));
    reason
}
