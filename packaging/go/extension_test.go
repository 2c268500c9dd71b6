package quire

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
)

func TestUnpackRepairsAndKeepsOthersOut(t *testing.T) {
	directory := filepath.Join(t.TempDir(), "cache")
	path, err := unpack(directory)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, []byte("corrupt"), 0o600); err != nil {
		t.Fatal(err)
	}
	if again, err := unpack(directory); err != nil || again != path {
		t.Fatal(again, err)
	}
	if found, err := os.ReadFile(path); err != nil || !bytes.Equal(found, library) {
		t.Fatal("the corrupt copy is still there", err)
	}
	if err := os.Chmod(directory, 0o770); err != nil {
		t.Fatal(err)
	}
	if path, err := unpack(directory); err == nil {
		t.Fatal("a directory that a group can write to was trusted", path)
	}
}

func TestURIs(t *testing.T) {
	const rest = "vfs=quire&_txlock=immediate&_busy_timeout=10000"
	for name, expected := range map[string]string{
		"/d/ä b?c=1&d#e%41.db":                              "file:/d/%C3%A4%20b%3Fc=1&d%23e%2541.db?" + rest,
		"file:/d/a.db?reads=linearizable":                   "file:/d/a.db?reads=linearizable&" + rest,
		"file:/d/a.db?_timeout=5&vfs=unix&_txlock=deferred": "file:/d/a.db?_timeout=5&vfs=unix&_txlock=deferred",
	} {
		if found, err := uri(name); err != nil || found != expected {
			t.Errorf("%s: %s, %v", name, found, err)
		}
	}
}
