//! The extension as a JVM agent that makes sqlite-jdbc load it: `-agentpath:…/libquire_vfs.so`.
//!
//! sqlite-jdbc bundles SQLite in a native library, with one copy per class loader. The JVM notifies its agents when it
//! binds a native method, just before the first call. When it binds the method that opens a database, the agent uses
//! that function to open an in-memory database, and loads the extension that `QUIRE_EXTENSION` names. No class of the
//! app is modified.

use jni_sys::{JNI_OK, JNIEnv, JavaVM, jbyteArray, jclass, jint, jmethodID, jobject, jvalue};
use std::ffi::{CStr, c_char, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr::null_mut;

/// The method that opens a database, and the JVM signature of its class.
const OPEN_METHOD: &CStr = c"_open_utf8";
const DATABASE_CLASS: &CStr = c"Lorg/sqlite/core/NativeDB;";
/// `SQLITE_OPEN_READWRITE | SQLITE_OPEN_CREATE`.
const READ_AND_CREATE: jint = 6;
/// Why sqlite-jdbc could not load the extension.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error("{} isn't UTF-8", .0.display())]
    PathNotUtf8(std::ffi::OsString),
    /// A Java exception, as its `toString` describes it.
    #[error("{0}")]
    Exception(String),
    #[error("an exception without a message")]
    UnprintableException,
    #[error("out of memory")]
    OutOfMemory,
}

type Open = unsafe extern "system" fn(*mut JNIEnv, jobject, jbyteArray, jint);

// Declarations from `jvmti.h`. The agent interface is a table of numbered functions.
const JVMTI_VERSION: jint = 0x3001_0200;
const ENABLE: jint = 1;
const NATIVE_METHOD_BIND: jint = 67;
/// The index of that event in the callback table, which starts at event 50.
const BIND_CALLBACK: usize = 67 - 50;
/// `can_generate_native_method_bind_events`.
const CAPABILITIES: [u32; 4] = [1 << 30, 0, 0, 0];
type JvmtiEnv = *const *const *const c_void;
type BindCallback =
    unsafe extern "system" fn(JvmtiEnv, *mut JNIEnv, jobject, jmethodID, Open, *mut *mut c_void);
type StringOut = *mut *mut c_char;

/// # Safety
/// `F` must be the type of the function that has this number.
unsafe fn function<F: Copy>(jvmti: JvmtiEnv, number: usize) -> F {
    const { assert!(size_of::<F>() == size_of::<*const c_void>()) };
    // SAFETY: the table begins with function 1; the caller vouches for the type.
    unsafe { (*jvmti).add(number - 1).cast::<F>().read() }
}

/// Subscribes to native method bindings. Failures are only logged: returning an error would abort the JVM.
///
/// # Safety
/// To be called by a Java VM as an agent's entry point.
#[unsafe(no_mangle)]
pub unsafe extern "system" fn Agent_OnLoad(vm: *mut JavaVM, _: *mut c_char, _: *mut c_void) -> jint {
    // SAFETY: the VM passes itself.
    if catch_unwind(|| unsafe { enable_bind_events(vm) }).ok().flatten().is_none() {
        warn("this Java VM doesn't report native method bindings to agents");
    }
    JNI_OK
}

unsafe fn enable_bind_events(vm: *mut JavaVM) -> Option<()> {
    type AddCapabilities = unsafe extern "system" fn(JvmtiEnv, *const u32) -> jint;
    type SetCallbacks = unsafe extern "system" fn(JvmtiEnv, *const Option<BindCallback>, jint) -> jint;
    type SetNotification = unsafe extern "C" fn(JvmtiEnv, jint, jint, jobject, ...) -> jint;
    let done = |code: jint| (code == JNI_OK).then_some(());
    let mut callbacks: [Option<BindCallback>; BIND_CALLBACK + 1] = [None; _];
    callbacks[BIND_CALLBACK] = Some(on_method_bind);
    let mut jvmti: JvmtiEnv = std::ptr::null();
    // SAFETY: the functions have these numbers and types, and copy what they are given.
    unsafe {
        done(((**vm).v1_2.GetEnv)(vm, (&raw mut jvmti).cast(), JVMTI_VERSION))?;
        done(function::<AddCapabilities>(jvmti, 142)(jvmti, CAPABILITIES.as_ptr()))?;
        done(function::<SetCallbacks>(jvmti, 122)(
            jvmti,
            callbacks.as_ptr(),
            size_of_val(&callbacks) as jint,
        ))?;
        done(function::<SetNotification>(jvmti, 2)(jvmti, ENABLE, NATIVE_METHOD_BIND, null_mut()))
    }
}

fn warn(why: &str) {
    eprintln!(
        "quire: sqlite-jdbc can't load SQLite extensions: {why}. It can read replicated databases but not write them."
    );
}

/// Called when the JVM binds a native method to its function.
unsafe extern "system" fn on_method_bind(
    jvmti: JvmtiEnv,
    env: *mut JNIEnv,
    _: jobject,
    method: jmethodID,
    open: Open,
    _: *mut *mut c_void,
) {
    let load = AssertUnwindSafe(|| {
        // SAFETY: the JVM passed these arguments, and the method with this name and class has the type `Open`.
        unsafe { database_class(jvmti, method).map(|class| load(env, class, open)) }
    });
    if !env.is_null()
        && let Ok(Some(Err(why))) = catch_unwind(load)
    {
        warn(&why.to_string());
    }
}

/// The class of the method that opens databases; `None` for all other methods.
unsafe fn database_class(jvmti: JvmtiEnv, method: jmethodID) -> Option<jclass> {
    type MethodName = unsafe extern "system" fn(JvmtiEnv, jmethodID, StringOut, StringOut, StringOut) -> jint;
    type MethodClass = unsafe extern "system" fn(JvmtiEnv, jmethodID, *mut jclass) -> jint;
    type ClassSignature = unsafe extern "system" fn(JvmtiEnv, jclass, StringOut, StringOut) -> jint;
    type Deallocate = unsafe extern "system" fn(JvmtiEnv, *mut c_char) -> jint;
    let (mut name, mut signature, mut class) = (null_mut(), null_mut(), null_mut());
    // SAFETY: the functions have these numbers and types. The agent owns the returned strings, and deallocates them.
    unsafe {
        let take_and_compare = |text: *mut c_char, expected: &CStr| {
            let is_equal = !text.is_null() && CStr::from_ptr(text) == expected;
            function::<Deallocate>(jvmti, 47)(jvmti, text);
            is_equal
        };
        function::<MethodName>(jvmti, 64)(jvmti, method, &raw mut name, null_mut(), null_mut());
        if !take_and_compare(name, OPEN_METHOD)
            || function::<MethodClass>(jvmti, 65)(jvmti, method, &raw mut class) != JNI_OK
        {
            return None;
        }
        function::<ClassSignature>(jvmti, 48)(jvmti, class, &raw mut signature, null_mut());
        take_and_compare(signature, DATABASE_CLASS).then_some(class)
    }
}

/// Makes the SQLite behind this class load the extension.
unsafe fn load(env: *mut JNIEnv, class: jclass, open: Open) -> Result<(), LoadError> {
    let Some(extension) = std::env::var_os("QUIRE_EXTENSION") else { return Ok(()) };
    let extension = extension.into_string().map_err(LoadError::PathNotUtf8)?;
    let sql = format!("SELECT load_extension('{}')", extension.replace('\'', "''"));
    // SAFETY: the VM passed `env` and the class to this thread. Methods are called with the arguments that their
    // signatures name, and nothing but `take_exception` is called while an exception is pending.
    unsafe {
        let java = &(**env).v1_2;
        let bytes = |text: &str| {
            let array = (java.NewByteArray)(env, text.len() as jint);
            if !array.is_null() {
                (java.SetByteArrayRegion)(env, array, 0, text.len() as jint, text.as_ptr().cast());
            }
            take_exception(env).map(|()| array)
        };
        let call = |database: jobject, name: &CStr, signature: &CStr, argument: jvalue| {
            let method = (java.GetMethodID)(env, class, name.as_ptr(), signature.as_ptr());
            take_exception(env)?;
            // Void functions don't write a result.
            (java.CallIntMethodA)(env, database, method, &raw const argument);
            take_exception(env)
        };
        // Skip the constructor, which only stores its arguments.
        let database = (java.AllocObject)(env, class);
        take_exception(env)?;
        open(env, database, bytes(":memory:")?, READ_AND_CREATE);
        take_exception(env)?;
        let loaded = call(database, c"enable_load_extension", c"(Z)I", jvalue { z: true })
            .and_then(|()| call(database, c"_exec_utf8", c"([B)I", jvalue { l: bytes(&sql)? }));
        let method = (java.GetMethodID)(env, class, c"_close".as_ptr(), c"()V".as_ptr());
        take_exception(env)?;
        (java.CallVoidMethodA)(env, database, method, std::ptr::null());
        loaded.and(take_exception(env))
    }
}

/// Clears a pending exception, and returns it as an error.
unsafe fn take_exception(env: *mut JNIEnv) -> Result<(), LoadError> {
    // SAFETY: as in `load`; each object is of the class that its method is looked up in.
    unsafe {
        let java = &(**env).v1_2;
        let exception = (java.ExceptionOccurred)(env);
        if exception.is_null() {
            return Ok(());
        }
        (java.ExceptionClear)(env);
        let class = (java.GetObjectClass)(env, exception);
        let describe = (java.GetMethodID)(env, class, c"toString".as_ptr(), c"()Ljava/lang/String;".as_ptr());
        let text = (java.CallObjectMethodA)(env, exception, describe, std::ptr::null());
        if text.is_null() {
            (java.ExceptionClear)(env);
            return Err(LoadError::UnprintableException);
        }
        let characters = (java.GetStringUTFChars)(env, text, null_mut());
        if characters.is_null() {
            return Err(LoadError::OutOfMemory);
        }
        let why = CStr::from_ptr(characters).to_string_lossy().into_owned();
        (java.ReleaseStringUTFChars)(env, text, characters);
        Err(LoadError::Exception(why))
    }
}
