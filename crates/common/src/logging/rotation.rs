//! Log rotation with the file names and limits of lumberjack, which etcd uses.

use super::timestamp;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Deserialize;
use serde_json::error::Category;
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, SystemTime};

const DEFAULT_MAX_SIZE_MIB: u64 = 100;

/// The JSON of `--log-rotation-config-json`: when a log file is rotated, and which older files
/// are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub struct LogRotation {
    /// The maximum size of a file, in MiB. 0 is 100.
    #[serde(rename = "maxsize")]
    pub max_size_mib: u64,
    /// The maximum age of older files, in days. 0 is unlimited.
    #[serde(rename = "maxage")]
    pub max_age_days: u64,
    /// The maximum number of older files. 0 is unlimited.
    #[serde(rename = "maxbackups")]
    pub max_backups: usize,
    /// Whether the names of older files contain local time instead of UTC.
    #[serde(rename = "localtime")]
    pub local_time: bool,
    /// Whether older files are compressed with gzip.
    pub compress: bool,
}

impl LogRotation {
    /// Parses the flag. Errors start like those of etcd.
    pub fn parse(json: &str) -> Result<Self, String> {
        let mut value: serde_json::Value = serde_json::from_str(json).map_err(|e| {
            let reason = match e.classify() {
                Category::Eof => "unexpected end of JSON input".to_owned(),
                _ => e.to_string(),
            };
            format!("improperly formatted log rotation config: {reason}")
        })?;
        if let Some(object) = value.as_object_mut() {
            // Go ignores the case of keys, and null. A negative limit counts as 0.
            object.retain(|_, value| !value.is_null() && value.as_i64().is_none_or(|n| n >= 0));
            *object =
                object.iter().map(|(key, value)| (key.to_lowercase(), value.clone())).collect();
        }
        serde_json::from_value(value).map_err(|e| format!("invalid log rotation config: {e}"))
    }

    fn max_size_bytes(&self) -> u64 {
        let mib = if self.max_size_mib == 0 { DEFAULT_MAX_SIZE_MIB } else { self.max_size_mib };
        mib.saturating_mul(1 << 20)
    }
}

/// The current log file.
pub struct RotatedFile {
    path: PathBuf,
    file: File,
    backups: Backups,
    /// Wakes the thread that compresses and removes older files.
    cleaner: SyncSender<()>,
}

impl RotatedFile {
    /// Opens the file for appending, or creates it with mode 0600.
    ///
    /// # Errors
    /// That of the file or its directory.
    pub fn open(path: &Path, rotation: LogRotation) -> io::Result<Self> {
        let file = open_log(path)?;
        let backups = Backups::of(path, rotation);
        let (cleaner, wakeups) = sync_channel(1);
        let cleaned = backups.clone();
        thread::Builder::new().name("log-rotation".to_owned()).spawn(move || {
            for () in wakeups {
                if let Err(error) = cleaned.clean_up() {
                    tracing::warn!(%error, "failed to clean up rotated log files");
                }
            }
        })?;
        let opened = Self { path: path.to_owned(), file, backups, cleaner };
        opened.wake_cleaner();
        Ok(opened)
    }

    /// Appends whole lines. Begins a new file first if the current file is full or was removed.
    ///
    /// # Errors
    /// That of the write. The file then has none of the lines.
    pub fn write_line(&mut self, line: &[u8]) -> io::Result<()> {
        let mut metadata = self.file.metadata()?;
        let is_full = metadata.len() + line.len() as u64 > self.backups.rotation.max_size_bytes();
        let is_removed = metadata.is_file() && metadata.nlink() == 0;
        if is_full && metadata.len() > 0 || is_removed {
            // On failure, a full file grows beyond the limit instead of losing lines.
            self.rotate().or_else(|error| if is_removed { Err(error) } else { Ok(()) })?;
            metadata = self.file.metadata()?;
        }
        // A full disk may take a part of a line. Only a pipe cannot be truncated.
        self.file.write_all(line).inspect_err(|_| _ = self.file.set_len(metadata.len()))
    }

    fn rotate(&mut self) -> io::Result<()> {
        let permissions = self.file.metadata()?.permissions();
        match fs::rename(&self.path, self.backups.path_at(SystemTime::now())) {
            // Another program has renamed or removed the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
        self.file = open_log(&self.path)?;
        self.wake_cleaner();
        self.file.set_permissions(permissions)
    }

    fn wake_cleaner(&self) {
        // If the channel is full, the thread is already about to run.
        let _ = self.cleaner.try_send(());
    }
}

fn open_log(path: &Path) -> io::Result<File> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    OpenOptions::new().append(true).create(true).mode(0o600).open(path)
}

/// The older files of a log: for `etcd.log` they are `etcd-2026-11-22T08-18-48.123.log`,
/// with `.gz` at the end once compressed.
#[derive(Clone)]
struct Backups {
    dir: PathBuf,
    /// File name before the time.
    prefix: String,
    /// File name after the time.
    suffix: String,
    rotation: LogRotation,
}

impl Backups {
    fn of(path: &Path, rotation: LogRotation) -> Self {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let (stem, suffix) = name.split_at(name.rfind('.').unwrap_or(name.len()));
        let dir = match path.parent() {
            Some(dir) if !dir.as_os_str().is_empty() => dir,
            _ => Path::new("."),
        };
        Self {
            dir: dir.to_owned(),
            prefix: format!("{stem}-"),
            suffix: suffix.to_owned(),
            rotation,
        }
    }

    /// The path of a file that is rotated at `time`.
    fn path_at(&self, time: SystemTime) -> PathBuf {
        let time = timestamp::in_file_name(time, self.rotation.local_time);
        self.dir.join(format!("{}{time}{}", self.prefix, self.suffix))
    }

    /// Removes files beyond the maximum age or number, and compresses the others.
    fn clean_up(&self) -> io::Result<()> {
        let LogRotation { max_age_days, max_backups, local_time, compress, .. } = self.rotation;
        let max_age = Duration::from_secs(max_age_days.saturating_mul(24 * 60 * 60));
        let oldest = SystemTime::now()
            .checked_sub(max_age)
            .filter(|_| max_age_days > 0)
            .map(|time| timestamp::in_file_name(time, local_time));
        for (newer, (time, paths)) in self.by_time()?.into_iter().rev().enumerate() {
            let is_surplus = max_backups > 0 && newer >= max_backups;
            let is_too_old = oldest.as_ref().is_some_and(|oldest| time < *oldest);
            for path in paths {
                if is_surplus || is_too_old {
                    fs::remove_file(path)?;
                } else if compress && path.extension().is_none_or(|extension| extension != "gz") {
                    compress_file(&path)?;
                }
            }
        }
        Ok(())
    }

    /// The older files by the time in their names. An interrupted compression leaves two files with
    /// the same time.
    fn by_time(&self) -> io::Result<BTreeMap<String, Vec<PathBuf>>> {
        let mut found: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let name = entry.file_name();
            let time = name.to_str().and_then(|name| self.time_of(name));
            if let Some(time) = time {
                found.entry(time.to_owned()).or_default().push(entry.path());
            }
        }
        Ok(found)
    }

    /// The time in the name of an older file; `None` for other files.
    fn time_of<'a>(&self, name: &'a str) -> Option<&'a str> {
        const FORM: &[u8] = b"0000-00-00T00-00-00.000";
        let name = name.strip_suffix(".gz").unwrap_or(name);
        let time = name.strip_prefix(self.prefix.as_str())?.strip_suffix(self.suffix.as_str())?;
        let fits = |(byte, form): (u8, &u8)| match form {
            b'0' => byte.is_ascii_digit(),
            _ => byte == *form,
        };
        (time.len() == FORM.len() && time.bytes().zip(FORM).all(fits)).then_some(time)
    }
}

fn compress_file(path: &Path) -> io::Result<()> {
    let mut source = File::open(path)?;
    let mut name = path.as_os_str().to_owned();
    name.push(".gz");
    let target = File::create(name)?;
    target.set_permissions(source.metadata()?.permissions())?;
    let mut encoder = GzEncoder::new(target, Compression::default());
    io::copy(&mut source, &mut encoder)?;
    encoder.finish()?;
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::read::GzDecoder;
    use std::io::Read;

    fn names(dir: &Path) -> Vec<String> {
        let name =
            |entry: io::Result<fs::DirEntry>| entry.unwrap().file_name().into_string().unwrap();
        let mut names: Vec<String> = fs::read_dir(dir).unwrap().map(name).collect();
        names.sort();
        names
    }

    #[test]
    fn full_log_file_is_renamed_and_new_one_created() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("logs/etcd.log");
        let rotation = LogRotation { max_size_mib: 1, ..LogRotation::default() };
        let mut log = RotatedFile::open(&path, rotation).unwrap();
        let half = vec![b'x'; 1 << 19];
        for line in [half.as_slice(), half.as_slice(), b"new\n"] {
            log.write_line(line).unwrap();
        }
        assert_eq!(fs::read(&path).unwrap(), b"new\n");
        let older = Backups::of(&path, rotation).by_time().unwrap();
        let older: Vec<&PathBuf> = older.values().flatten().collect();
        assert_eq!(older.len(), 1);
        assert_eq!(fs::metadata(older[0]).unwrap().len(), 1 << 20);
    }

    #[test]
    fn size_of_reopened_log_file_includes_existing_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.log");
        fs::write(&path, vec![b'x'; 1 << 20]).unwrap();
        let rotation = LogRotation { max_size_mib: 1, ..LogRotation::default() };
        RotatedFile::open(&path, rotation).unwrap().write_line(b"new\n").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new\n");
    }

    #[test]
    fn clean_up_compresses_the_newest_files_and_removes_the_others() {
        let dir = tempfile::tempdir().unwrap();
        let rotation = LogRotation { max_backups: 2, compress: true, ..LogRotation::default() };
        let backups = Backups::of(&dir.path().join("etcd.log"), rotation);
        for hour in 0..3 {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(hour * 3600);
            fs::write(backups.path_at(time), hour.to_string()).unwrap();
        }
        fs::write(dir.path().join("etcd-other.log"), "").unwrap();
        backups.clean_up().unwrap();
        let expected = [
            "etcd-1970-01-01T01-00-00.000.log.gz",
            "etcd-1970-01-01T02-00-00.000.log.gz",
            "etcd-other.log",
        ];
        assert_eq!(names(dir.path()), expected);
        let compressed = File::open(dir.path().join(expected[1])).unwrap();
        let mut text = String::new();
        GzDecoder::new(compressed).read_to_string(&mut text).unwrap();
        assert_eq!(text, "2");
    }

    #[test]
    fn clean_up_removes_files_older_than_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let rotation = LogRotation { max_age_days: 2, ..LogRotation::default() };
        let backups = Backups::of(&dir.path().join("log"), rotation);
        let day = Duration::from_secs(24 * 60 * 60);
        let young = SystemTime::now() - day;
        let old = SystemTime::now() - 3 * day;
        fs::write(backups.path_at(young), "").unwrap();
        fs::write(backups.path_at(old), "").unwrap();
        backups.clean_up().unwrap();
        assert!(
            backups.path_at(young).try_exists().unwrap()
                && !backups.path_at(old).try_exists().unwrap()
        );
    }
}
