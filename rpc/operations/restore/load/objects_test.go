package load

import (
	"bytes"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
)

const newSpace = "PUT spaces/docs {}"

func TestRestoredCopyReadsButNeverDeletesSourceObjects(t *testing.T) {
	for name, prefix := range map[string]string{"the same prefix": "prod", "another prefix": "staging", "no bucket": ""} {
		t.Run(name, func(t *testing.T) {
			withEnv(t, func(t *testing.T, w *testEnv) {
				production := w.start("prod", nil)
				production.rest(newSpace, ok)
				inherited := production.upload("hello")
				before := w.objects("prod/files/")

				c := w.copyOf(production, prefix, nil)
				must(t, ResumeDeliveries(t.Context(), c.Conn, nil))
				c.expectContent(inherited, "hello")
				own := c.upload("world")
				c.expectContent(own, "world")
				if got := w.objects("prod/files/"); !slices.Equal(got, before) {
					t.Errorf("after an upload to the copy, the original has the objects %q, want %q", got, before)
				}

				// The inherited object is first in the trash and is never deleted. It must not block the deletion of the copy's own object.
				c.deleteFile(inherited)
				c.deleteFile(own)
				production.expectContent(inherited, "hello")
				if got := w.objects(""); !slices.Equal(got, before) {
					t.Errorf("got the objects %q, want only %q", got, before)
				}
				if got := c.healthIssues(); !slices.Equal(got, []string{"bucket_not_owned"}) {
					t.Errorf("got the health issues %q, want one about the owner", got)
				}
			})
		})
	}
}

func TestAfterTakeoverOnlyNewOwnerDeletesObjects(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		old := w.start("prod", nil)
		old.rest(newSpace, ok)
		first := old.upload("first")
		second := old.upload("second")
		c := w.copyOf(old, "new", nil)
		c.deleteFile(first)

		c.rest(`POST restore/take-over {"dry_run":true}`, `"s3://bytes/prod/files/"`)
		old.expectContent(first, "first")

		// Objects of files that the copy deleted before the takeover are now removed.
		c.rest("POST restore/take-over {}", `"s3://bytes/prod/files/"`)
		time.Sleep(time.Second)
		if got := w.objects("prod/files/"); len(got) != 1 {
			t.Errorf("got the objects %q, want only that of the second file", got)
		}
		if got := c.healthIssues(); len(got) > 0 {
			t.Errorf("got the health issues %q, want none", got)
		}
		c.rest("POST restore/take-over {}", `"folders":[]`)

		old.deleteFile(second)
		c.expectContent(second, "second")
	})
}

func TestChainedRestoreFindsObjectsOfBothAncestors(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		first := w.start("a", nil)
		first.rest(newSpace, ok)
		fromFirst := first.upload("first")
		second := w.copyOf(first, "b", nil)
		fromSecond := second.upload("second")

		third := w.copyOf(second, "c", nil)
		third.expectContent(fromFirst, "first")
		third.expectContent(fromSecond, "second")
		third.deleteFile(fromSecond)
		second.expectContent(fromSecond, "second")
	})
}

func TestPartialRestoreKeepsObjectOwnershipOfOtherTypes(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		c := w.start("prod", nil)
		c.rest(newSpace, ok)
		file := c.upload("hello")
		must(t, c.restore(w.start("", nil).fill().backup(nil), "links"))

		c.deleteFile(file)
		if got := w.objects(""); len(got) > 0 {
			t.Errorf("got the objects %q, want none", got)
		}
	})
}

func TestCopyRestoredAtOlderLevelKeepsInheritedObjects(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		production := w.start("prod", nil)
		c := w.start("prod", nil)
		production.rest(newSpace, ok)
		file := production.upload("hello")

		upgraded := c.Topology()
		c.setLevel(fsm.IsolationLevel - 1)
		b := production.backup(nil)
		b.Level = c.Topology().Level()
		must(t, c.restore(b, "files"))
		must(t, ResumeDeliveries(t.Context(), c.Conn, nil))

		// A later restore migrates the restore state to the per-type form, and must keep what the first restore recorded.
		c.SetTopology(upgraded)
		must(t, c.restore(w.start("", nil).fill().backup(nil), "links"))
		c.deleteFile(file)
		production.expectContent(file, "hello")
	})
}

func TestRestoreUsesCompleteBucketReplica(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		old := w.start("east", nil)
		old.rest(newSpace, ok)
		file := old.upload("hello")
		b := old.backup(nil)

		key := w.objects("east/")[0]
		w.write(strings.Replace(key, "east/", "west/", 1), w.read(key))
		_, err := w.s3.DeleteObject(bucketName, key)
		must(t, err)

		_, err = Verify(t.Context(), b, VerifyOptions{Bucket: bucketAt("west"), Dial: w.dial})
		must(t, err)
		c := w.start("west", nil)
		must(t, c.restore(b))
		c.expectContent(file, "hello")
	})
}

func TestMissingOrDamagedObjectFailsVerifyAndRestore(t *testing.T) {
	for name, damage := range map[string]func(w *testEnv, key string){
		"deleted":   func(w *testEnv, key string) { _, _ = w.s3.DeleteObject(bucketName, key) },
		"truncated": func(w *testEnv, key string) { w.write(key, w.read(key)[:2]) },
		"changed":   func(w *testEnv, key string) { w.write(key, bytes.ToUpper(w.read(key))) },
	} {
		t.Run(name, func(t *testing.T) {
			withEnv(t, func(t *testing.T, w *testEnv) {
				old := w.start("prod", nil)
				old.rest(newSpace, ok)
				for i := range 2 * samplesPerFolder {
					old.upload(fmt.Sprint("file ", i))
				}
				b := old.backup(nil)
				_, err := Verify(t.Context(), b, VerifyOptions{Dial: w.dial})
				must(t, err)

				last := slices.Max(w.objects(""))
				damage(w, last)
				_, err = Verify(t.Context(), b, VerifyOptions{Dial: w.dial})
				wantError(t, err, "1 of its 16 objects in the bucket are missing or damaged, such as s3://bytes/"+last)

				c := w.start("new", nil)
				if err := c.restore(b); !errors.Is(err, ErrMissing) {
					t.Fatalf("got error %v, want ErrMissing", err)
				}
				c.rest("GET restore", `"unfinished":false`)
				_, err = Run(t.Context(), c.Conn, b, Options{AcceptMissing: true})
				must(t, err)
			})
		})
	}
}

func TestVerifyReportsSkippedChecks(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		ring := newRing(t)
		old := w.start("prod", ring)
		old.rest(newSpace, ok)
		old.upload("hello")
		b := old.backup(nil)
		expect := func(options VerifyOptions, want Unchecked) {
			t.Helper()
			options.Dial = w.dial
			got, err := Verify(t.Context(), b, options)
			if err != nil || fmt.Sprint(got) != fmt.Sprint(want) {
				t.Errorf("got %+v and error %v, want %+v", got, err, want)
			}
		}

		expect(VerifyOptions{SessionKeys: ring}, Unchecked{})
		expect(VerifyOptions{}, Unchecked{SessionKeys: []uint32{ring.Primary()}})
		expect(VerifyOptions{SessionKeys: ring, SkipObjects: true}, Unchecked{Objects: 1})

		b.Bucket = "" // as in a backup of an older version
		expect(VerifyOptions{SessionKeys: ring}, Unchecked{Objects: 1})
		expect(VerifyOptions{SessionKeys: ring, Bucket: bucketAt("prod")}, Unchecked{})
	})
}

func TestEveryKindOfSecretNeedsItsKeyInARestore(t *testing.T) {
	const secret = `"whsec_AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"`
	for name, fill := range map[string]func(cluster){
		"flag webhook":    func(c cluster) { c.rest(`PUT flag-webhooks/shop/chat {"url":"https://example.org/hook"}`, ok) },
		"logout receiver": func(c cluster) { c.rest(`PUT logout-receivers/app {"url":"https://example.org/hook"}`, ok) },
		"provider":        func(c cluster) { c.rest(newProvider, ok) },
		"space": func(c cluster) {
			c.rest(`PUT spaces/docs {"webhook_url":"https://example.org/hook","webhook_secret":`+secret+`}`, ok)
		},
		"access key": func(c cluster) {
			c.rest(`POST keys {"name":"shop","grants":["write:queues"]}`, ok)
			c.rest(`POST keys/shop/access-key {}`, ok)
		},
		"object": func(c cluster) {
			c.rest(newSpace, ok)
			c.upload("hello")
		},
	} {
		t.Run(name, func(t *testing.T) {
			withEnv(t, func(t *testing.T, w *testEnv) {
				ring := newRing(t)
				other := newRing(t)
				old := w.start("prod", ring)
				fill(old)
				b := old.backup(nil)

				_, err := Verify(t.Context(), b, VerifyOptions{SessionKeys: other, Dial: w.dial})
				wantError(t, err, "which the session keys lack")
				wantError(t, w.start("prod", other).restore(b), "a key that this cluster lacks")
				wantError(t, w.start("prod", nil).restore(b), "a key that this cluster lacks")
				must(t, w.start("prod", ring).restore(b))
			})
		})
	}
}

func TestNewObjectsAreEncryptedAndPlainOnesStayReadable(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		var text strings.Builder
		for i := 0; text.Len() < 20*blobs.BlockSize; i++ {
			fmt.Fprintln(&text, "confidential line", i)
		}
		content := text.String()

		withoutKeys := w.start("plain", nil)
		withoutKeys.rest(newSpace, ok)
		plain := withoutKeys.upload(content)
		if !strings.Contains(withoutKeys.Logs.String(), "objects in the bucket are not encrypted") {
			t.Error("the log does not say that the bucket is not encrypted")
		}

		ring := newRing(t)
		c := w.copyOf(withoutKeys, "encrypted", ring)
		encrypted := c.upload(content)
		key := w.objects("encrypted/")[0]
		stored := w.read(key)
		if bytes.Contains(stored, []byte("confidential")) {
			t.Error("the object has the plain text")
		}

		restored := w.copyOf(c, "", ring)
		restored.expectContent(plain, content)
		restored.expectContent(encrypted, content)

		const from, to = 3*blobs.BlockSize - 5, 12*blobs.BlockSize + 5
		path := "/api/v1/files/" + encrypted + "/content"
		if resp := rawRequest(t, c.Server.HTTP, "GET", path, "", "Range", fmt.Sprintf("bytes=%d-%d", from, to-1)); resp.Body.String() != content[from:to] {
			t.Errorf("a range got status %d and %d bytes, which differ from the file", resp.Code, resp.Body.Len())
		}

		stored[0] ^= 1
		w.write(key, stored)
		if resp := rawRequest(t, c.Server.HTTP, "GET", path, ""); resp.Code != http.StatusInternalServerError {
			t.Errorf("a changed object got status %d, want 500", resp.Code)
		}
	})
}

func TestTakeoverCoversOnlyObjectsOwnedBySourceCluster(t *testing.T) {
	const production = `"s3://bytes/prod/files/"`
	withEnv(t, func(t *testing.T, w *testEnv) {
		original := w.start("prod", nil)
		original.rest(newSpace, ok)
		file := original.upload("hello")
		staging := w.copyOf(original, "staging", nil)

		c := w.copyOf(staging, "next", nil)
		c.rest("POST restore/take-over {}", `"folders":[],"skipped":[`+production+`]`)
		c.deleteFile(file)
		original.expectContent(file, "hello")
		c.rest(`POST restore/take-over {"all":true,"dry_run":true}`, `"folders":[`+production+`]`)

		// Once staging has taken over production's objects, a takeover by c, which was restored from staging, covers them too.
		staging.rest("POST restore/take-over {}", `"folders":[`+production+`]`)
		c.rest("POST restore/take-over {}", `"folders":[`+production+`]`)
	})
}

// copyObjects copies objects to another prefix.
func (w *testEnv) copyObjects(keys []string, from, to string) {
	for _, key := range keys {
		w.write(to+strings.TrimPrefix(key, from), w.read(key))
	}
}

func TestRestoreFallsBackIfBucketReplicaLacksObjects(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		old := w.start("east", nil)
		old.rest(newSpace, ok)
		var files []string
		for range 2 * samplesPerFolder {
			files = append(files, old.upload("hello"))
		}
		b := old.backup(nil)

		// Omit each object from the replica in turn, so that the missing object is sometimes among the probed samples and sometimes not.
		for i := range files {
			replica := fmt.Sprint("west", i)
			w.copyObjects(slices.Delete(w.objects("east/"), i, i+1), "east", replica)
			c := w.start(replica, nil)
			must(t, c.restore(b))
			for _, file := range files {
				c.expectContent(file, "hello")
			}
		}
	})
}

func TestInheritedObjectsCanBeMovedToOwnBucket(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		old := w.start("old", nil)
		old.rest(newSpace, ok)
		file := old.upload("hello")
		c := w.copyOf(old, "new", nil)

		keys := w.objects("old/")
		w.copyObjects(keys, "old", "new")
		_, err := w.s3.DeleteObject(bucketName, keys[0])
		must(t, err)

		c.expectContent(file, "hello")
		_, err = Verify(t.Context(), c.backup(nil), VerifyOptions{Dial: w.dial})
		must(t, err)
		w.copyOf(c, "third", nil).expectContent(file, "hello")
	})
}

func TestBucketOptionLocatesObjectsOfOlderBackup(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		old := w.start("prod", nil)
		old.rest(newSpace, ok)
		file := old.upload("hello")
		b := old.backup(nil)
		b.Bucket = ""

		c := w.start("staging", nil)
		wantError(t, c.restore(b), "missing or damaged")
		_, err := Run(t.Context(), c.Conn, b, Options{Bucket: bucketAt("prod")})
		must(t, err)
		c.expectContent(file, "hello")
	})
}
