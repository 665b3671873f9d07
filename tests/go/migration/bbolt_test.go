package migration

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"math/rand"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"castd.test/conformance/harness"
	bolt "go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

const (
	// branchChildren is the number of keys of revisions that fit into a branch page.
	branchChildren = 123
	// halfLeafBytes is the size of values of which two fill a leaf.
	halfLeafBytes = 1960
)

// shape describes a database. Roles have long keys, so that few of them give a tree of many levels.
type shape struct {
	pageBytes        int
	records          int
	valueBytes       func() int
	roles, nameBytes int
}

type bucket map[string][]byte

func (s shape) content(t *testing.T) map[string]bucket {
	encode := func(message proto.Message) []byte {
		data, err := proto.Marshal(message)
		harness.Fatal(t, err)
		return data
	}
	records, roles := bucket{}, bucket{}
	for i := range s.records {
		revision := int64(i + 2)
		key := append(binary.BigEndian.AppendUint64(nil, uint64(revision)), "_\x00\x00\x00\x00\x00\x00\x00\x00"...)
		records[string(key)] = encode(&mvccpb.KeyValue{
			Key: fmt.Appendf(nil, "%08d", i), Value: make([]byte, s.valueBytes()), CreateRevision: revision, ModRevision: revision, Version: 1})
	}
	for i := range s.roles {
		name := fmt.Sprintf("%0*d", s.nameBytes, i)
		roles[name] = encode(&authpb.Role{Name: []byte(name)})
	}
	return map[string]bucket{"key": records, "authRoles": roles, "meta": {}}
}

func open(t *testing.T, path string, pageBytes int) *bolt.DB {
	db, err := bolt.Open(path, 0o600, &bolt.Options{PageSize: pageBytes, NoSync: true})
	harness.Fatal(t, err)
	return db
}

// writeTightly writes a database as etcd's defragmentation does, and returns the size of its records' pages.
func writeTightly(t *testing.T, path string, pageBytes int, content map[string]bucket) int {
	db := open(t, path, pageBytes)
	defer db.Close()
	harness.Fatal(t, db.Update(func(tx *bolt.Tx) error {
		for name, pairs := range content {
			b, err := tx.CreateBucket([]byte(name))
			harness.Fatal(t, err)
			b.FillPercent = 0.9
			for _, key := range slices.Sorted(maps.Keys(pairs)) {
				harness.Fatal(t, b.Put([]byte(key), pairs[key]))
			}
		}
		return nil
	}))
	return recordBytes(t, db)
}

func recordBytes(t *testing.T, db *bolt.DB) (size int) {
	harness.Fatal(t, db.View(func(tx *bolt.Tx) error {
		stats := tx.Bucket([]byte("key")).Stats()
		size = stats.BranchAlloc + stats.LeafAlloc
		return nil
	}))
	return size
}

// verify lets bbolt check the whole file, and compares a bucket with what it should have.
func verify(db *bolt.DB, name string, want bucket) error {
	return db.View(func(tx *bolt.Tx) (failure error) {
		for err := range tx.Check() {
			failure = errors.Join(failure, err)
		}
		got := bucket{}
		err := tx.Bucket([]byte(name)).ForEach(func(key, value []byte) error { got[string(key)] = value; return nil })
		if !maps.EqualFunc(got, want, bytes.Equal) {
			err = fmt.Errorf("bucket %s has other content: %d keys instead of %d", name, len(got), len(want))
		}
		return errors.Join(failure, err)
	})
}

// change deletes and inserts keys at the last, the first and random places, in one transaction each.
func change(db *bolt.DB, random *rand.Rand, name string, pairs bucket) (err error) {
	defer func() {
		if reason := recover(); reason != nil {
			err = fmt.Errorf("bbolt panics in bucket %s: %v", name, reason)
		}
	}()
	keys := slices.Sorted(maps.Keys(pairs))
	places := []int{len(keys) - 1, 0, random.Intn(len(keys) + 1), random.Intn(len(keys) + 1), len(keys) - 3}
	for _, at := range places {
		// Up to a whole leaf or branch, so that bbolt merges pages.
		run := keys[min(max(at, 0), len(keys)):min(max(at+harness.Pick(random, 1, 2, 2*branchChildren), 0), len(keys))]
		err = errors.Join(err, db.Update(func(tx *bolt.Tx) (err error) {
			for _, key := range run {
				delete(pairs, key)
				err = errors.Join(err, tx.Bucket([]byte(name)).Delete([]byte(key)))
			}
			return err
		}))
	}
	inserted := []string{"\x00", "\xff"}
	for range min(len(keys), 4) {
		key := harness.Pick(random, keys...)
		inserted = append(inserted, key[:len(key)-1]+"+")
	}
	for _, key := range inserted {
		pairs[key] = make([]byte, harness.Pick(random, 1, 3000, 70_000))
		err = errors.Join(err, db.Update(func(tx *bolt.Tx) error { return tx.Bucket([]byte(name)).Put([]byte(key), pairs[key]) }))
	}
	return err
}

// judge has castutl read a database and write it again, and then has bbolt work on that file.
func judge(t *testing.T, random *rand.Rand, s shape) {
	t.Logf("%d records with values like %d, %d roles with names of %d bytes, pages of %d", s.records, s.valueBytes(), s.roles, s.nameBytes, s.pageBytes)
	dir := t.TempDir()
	defer os.RemoveAll(dir)
	source, data, written := filepath.Join(dir, "source"), filepath.Join(dir, "data"), filepath.Join(dir, "written")
	content := s.content(t)
	tight := writeTightly(t, source, s.pageBytes, content)
	run(t, castutl(), "snapshot", "restore", source, "--skip-hash-check", "--data-dir", data)
	run(t, castutl(), "snapshot", "save", written, "--data-dir", data)
	db := open(t, written, 0)
	defer db.Close()
	// Small buckets of bbolt have no page, and its last leaf may have four records.
	if size := recordBytes(t, db); s.pageBytes == 4096 && size > tight+tight/100+2*4096 {
		t.Errorf("the records take %d bytes, after etcd's defragmentation %d", size, tight)
	}
	for _, name := range []string{"key", "authRoles"} {
		harness.Fatal(t, verify(db, name, content[name]))
		harness.Fatal(t, change(db, random, name, content[name]))
		harness.Fatal(t, verify(db, name, content[name]))
	}
}

func TestGeneratedDatabasesCanBeChangedByBbolt(t *testing.T) {
	t.Parallel()
	harness.EachSeed(t, harness.ShortOrFull(1, 2), func(t *testing.T, random *rand.Rand) {
		next := func(records int, valueBytes func() int) {
			judge(t, random, shape{harness.Pick(random, 4096, 4096, 16<<10, 64<<10), records, valueBytes,
				random.Intn(70), harness.Pick(random, 8, 600, 1000, 1350, 2020, 2040, 4100, 32_768)})
		}
		fixed := func(size int) func() int { return func() int { return size } }
		// Leaves around each boundary of one, two and three levels.
		for _, leaves := range []int{1, 2, branchChildren, branchChildren * (2 + random.Intn(3))} {
			for records := max(2*leaves-3, 0); records <= 2*leaves+6; records++ {
				next(records, fixed(halfLeafBytes))
			}
		}
		// Around the boundary to four levels.
		next(2*branchChildren*(branchChildren+random.Intn(3))+random.Intn(7)-2, fixed(halfLeafBytes))
		for _, size := range []int{0, 256, 1000, 1332, 4000, 4500, 6000, 8200, 64 << 10, 1 << 20} {
			records := 1 + random.Intn(min(3000, (8<<20)/(size+1)))
			next(records, harness.Pick(random, fixed(size), func() int { return random.Intn(size + 1) }))
		}
	})
}
