//! Symbols that go straight to the real SQLite. They either do not depend on a database's contents, or need only the schema.

use std::ffi::{CStr, c_char, c_void};
use std::ptr::null_mut;
use std::sync::atomic::{AtomicPtr, Ordering};

use super::handles::install_fork_handlers;
use crate::local::library::{find, missing};

/// The real SQLite's version, such as "3.40.1". Programs may have copied this symbol, so its size must match.
#[unsafe(no_mangle)]
static mut sqlite3_version: [u8; 7] = [0; 7];
#[unsafe(no_mangle)]
static sqlite3_temp_directory: AtomicPtr<c_char> = AtomicPtr::new(null_mut());
#[unsafe(no_mangle)]
static sqlite3_data_directory: AtomicPtr<c_char> = AtomicPtr::new(null_mut());

/// Runs when the library is loaded.
#[used]
#[unsafe(link_section = ".init_array")]
static CONSTRUCTOR: extern "C" fn() = initialize;

extern "C" fn initialize() {
    resolve();
    install_fork_handlers();
    super::open::has_original_stderr();
    if let Some(version) = find("sqlite3_version\0") {
        // SAFETY: in the real SQLite, this symbol is a constant C string, and the library is never unloaded.
        let version = unsafe { CStr::from_ptr(version.cast()) }.to_bytes();
        // SAFETY: at most 6 of the 7 bytes are written, by the constructor, before the program can read them.
        unsafe { (&raw mut sqlite3_version).cast::<u8>().copy_from(version.as_ptr(), version.len().min(6)) };
    }
}

/// Passes on the program's `sqlite3_temp_directory`. The real SQLite has its own variable.
///
/// A change to NULL is passed on too, because the program may have freed the old string.
pub(super) fn pass_temp_directory() {
    static PASSED: AtomicPtr<c_char> = AtomicPtr::new(null_mut());
    let directory = sqlite3_temp_directory.load(Ordering::Relaxed);
    if PASSED.swap(directory, Ordering::Relaxed) != directory
        && let Some(variable) = find("sqlite3_temp_directory\0")
    {
        // SAFETY: this symbol is a writable `char *`. It is only written after the program has changed its own
        // variable, which SQLite forbids while other threads use connections.
        unsafe { variable.cast::<*mut c_char>().write(directory) };
    }
}

/// Exports each function as a jump, which works for any signature, including variadic ones.
macro_rules! forward {
    ($($name:ident)+) => {
        $(mod $name {
            use super::{AtomicPtr, c_void, missing};

            pub static TARGET: AtomicPtr<c_void> = AtomicPtr::new(unavailable as *mut c_void);

            extern "C" fn unavailable() {
                missing(stringify!($name));
            }

            #[unsafe(naked)]
            #[unsafe(no_mangle)]
            unsafe extern "C" fn $name() {
                #[cfg(target_arch = "x86_64")]
                std::arch::naked_asm!("jmp qword ptr [rip + {}]", sym TARGET);
                #[cfg(target_arch = "aarch64")]
                std::arch::naked_asm!("adrp x16, {0}", "ldr x16, [x16, :lo12:{0}]", "br x16", sym TARGET);
            }
        })+

        fn resolve() {
            for (name, target) in [$((concat!(stringify!($name), "\0"), &$name::TARGET)),+] {
                find(name).inspect(|address| target.store(*address, Ordering::Relaxed));
            }
        }
    };
}

forward! {
    sqlite3_aggregate_context sqlite3_aggregate_count sqlite3_autovacuum_pages sqlite3_backup_pagecount
    sqlite3_backup_remaining sqlite3_bind_parameter_count sqlite3_bind_parameter_index sqlite3_bind_parameter_name
    sqlite3_cancel_auto_extension sqlite3_collation_needed sqlite3_collation_needed16 sqlite3_compileoption_get
    sqlite3_compileoption_used sqlite3_complete sqlite3_complete16 sqlite3_config sqlite3_context_db_handle
    sqlite3_create_filename sqlite3_create_module sqlite3_create_module_v2 sqlite3_database_file_object
    sqlite3_db_cacheflush sqlite3_db_handle sqlite3_db_mutex sqlite3_db_name sqlite3_db_release_memory
    sqlite3_declare_vtab sqlite3_enable_load_extension sqlite3_enable_shared_cache sqlite3_errstr sqlite3_expired
    sqlite3_filename_database sqlite3_filename_journal sqlite3_filename_wal sqlite3_free sqlite3_free_filename
    sqlite3_get_auxdata sqlite3_get_clientdata sqlite3_global_recover sqlite3_hard_heap_limit64 sqlite3_incomplete
    sqlite3_initialize sqlite3_keyword_check sqlite3_keyword_count sqlite3_keyword_name sqlite3_libversion
    sqlite3_libversion_number sqlite3_limit sqlite3_log sqlite3_malloc sqlite3_malloc64 sqlite3_memory_alarm
    sqlite3_memory_highwater sqlite3_memory_used sqlite3_mprintf sqlite3_msize sqlite3_mutex_alloc sqlite3_mutex_enter
    sqlite3_mutex_free sqlite3_mutex_held sqlite3_mutex_leave sqlite3_mutex_notheld sqlite3_mutex_try sqlite3_next_stmt
    sqlite3_normalized_sql sqlite3_os_end sqlite3_os_init sqlite3_overload_function sqlite3_preupdate_blobwrite
    sqlite3_preupdate_count sqlite3_preupdate_depth sqlite3_preupdate_new sqlite3_preupdate_old sqlite3_randomness
    sqlite3_realloc sqlite3_realloc64 sqlite3_release_memory sqlite3_result_blob sqlite3_result_blob64
    sqlite3_result_double sqlite3_result_error sqlite3_result_error16 sqlite3_result_error_code
    sqlite3_result_error_nomem sqlite3_result_error_toobig sqlite3_result_int sqlite3_result_int64 sqlite3_result_null
    sqlite3_result_pointer sqlite3_result_str sqlite3_result_text sqlite3_result_text16
    sqlite3_result_text16be sqlite3_result_text16le sqlite3_result_text64 sqlite3_result_value sqlite3_result_zeroblob
    sqlite3_result_zeroblob64 sqlite3_rtree_geometry_callback sqlite3_rtree_query_callback sqlite3_set_auxdata
    sqlite3_set_clientdata sqlite3_set_errmsg sqlite3_setlk_timeout sqlite3_shutdown sqlite3_sleep sqlite3_snapshot_cmp
    sqlite3_snapshot_free sqlite3_snprintf sqlite3_soft_heap_limit sqlite3_soft_heap_limit64 sqlite3_sourceid
    sqlite3_status sqlite3_status64 sqlite3_stmt_scanstatus_reset sqlite3_stmt_status sqlite3_str_append
    sqlite3_str_appendall sqlite3_str_appendchar sqlite3_str_appendf sqlite3_str_errcode sqlite3_str_finish
    sqlite3_str_free sqlite3_str_length sqlite3_str_new sqlite3_str_reset sqlite3_str_truncate sqlite3_str_value
    sqlite3_str_vappendf sqlite3_strglob sqlite3_stricmp sqlite3_strlike sqlite3_strnicmp sqlite3_system_errno
    sqlite3_test_control sqlite3_thread_cleanup sqlite3_threadsafe sqlite3_unlock_notify sqlite3_uri_boolean
    sqlite3_uri_int64 sqlite3_uri_key sqlite3_uri_parameter sqlite3_user_data sqlite3_value_blob sqlite3_value_bytes
    sqlite3_value_bytes16 sqlite3_value_double sqlite3_value_dup sqlite3_value_encoding sqlite3_value_free
    sqlite3_value_frombind sqlite3_value_int sqlite3_value_int64 sqlite3_value_nochange sqlite3_value_numeric_type
    sqlite3_value_pointer sqlite3_value_subtype sqlite3_value_text sqlite3_value_text16 sqlite3_value_text16be
    sqlite3_value_text16le sqlite3_value_type sqlite3_vfs_find sqlite3_vfs_register sqlite3_vfs_unregister
    sqlite3_vmprintf sqlite3_vsnprintf sqlite3_vtab_collation sqlite3_vtab_config sqlite3_vtab_distinct sqlite3_vtab_in
    sqlite3_vtab_in_first sqlite3_vtab_in_next sqlite3_vtab_nochange sqlite3_vtab_on_conflict sqlite3_vtab_rhs_value
    sqlite3_wal_autocheckpoint sqlite3_wal_checkpoint sqlite3_wal_checkpoint_v2 sqlite3_wal_hook sqlite3changegroup_add
    sqlite3changegroup_add_change sqlite3changegroup_add_strm sqlite3changegroup_change_begin
    sqlite3changegroup_change_blob sqlite3changegroup_change_double sqlite3changegroup_change_finish
    sqlite3changegroup_change_int64 sqlite3changegroup_change_null sqlite3changegroup_change_text
    sqlite3changegroup_config sqlite3changegroup_delete sqlite3changegroup_new sqlite3changegroup_output
    sqlite3changegroup_output_strm sqlite3changegroup_schema sqlite3changeset_concat sqlite3changeset_concat_strm
    sqlite3changeset_conflict sqlite3changeset_finalize sqlite3changeset_fk_conflicts sqlite3changeset_invert
    sqlite3changeset_invert_strm sqlite3changeset_new sqlite3changeset_next sqlite3changeset_old sqlite3changeset_op
    sqlite3changeset_pk sqlite3changeset_start sqlite3changeset_start_strm sqlite3changeset_start_v2
    sqlite3changeset_start_v2_strm sqlite3rebaser_configure sqlite3rebaser_create sqlite3rebaser_delete
    sqlite3rebaser_rebase sqlite3rebaser_rebase_strm sqlite3session_attach sqlite3session_changeset
    sqlite3session_changeset_size sqlite3session_changeset_strm sqlite3session_config sqlite3session_delete
    sqlite3session_diff sqlite3session_enable sqlite3session_indirect sqlite3session_isempty sqlite3session_memory_used
    sqlite3session_object_config sqlite3session_patchset sqlite3session_patchset_strm sqlite3session_table_filter
}
