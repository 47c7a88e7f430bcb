package bolt

import (
	"encoding/binary"
	"errors"
	"fmt"
	"path/filepath"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/storage/crypt"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// BoltDB memory-maps its file, so it cannot use the encrypting file system of package crypt. The data of each entry is
// encrypted individually instead. Indexes, terms, timestamps and votes remain in plaintext.

// associatedData returns the AEAD associated data for an entry, which binds the ciphertext to the entry's group, index,
// term and type.
func (l *log) associatedData(e *raft.Log) []byte {
	b := binary.BigEndian.AppendUint32(make([]byte, 0, 24), l.group)
	b = binary.BigEndian.AppendUint64(b, e.Index)
	return append(binary.BigEndian.AppendUint64(b, e.Term), byte(e.Type))
}

func (l *log) encrypt(e raft.Log) (_ raft.Log, err error) {
	if keys := l.provider.opts.Keys; keys != nil {
		e.Data, err = keys.Encrypt(e.Data, l.associatedData(&e))
	}
	return e, err
}

func (l *log) decrypt(e *raft.Log) (err error) {
	if keys := l.provider.opts.Keys; keys != nil {
		if e.Data, err = keys.Decrypt(e.Data, l.associatedData(e)); err != nil {
			return l.corrupt("entry %d: %v", e.Index, err)
		}
	}
	return nil
}

// GroupOf returns the group whose log has the given path. ok is false for other files.
func GroupOf(path string) (group uint32, ok bool) {
	name := filepath.Base(path)
	_, err := fmt.Sscanf(name, fileName, &group)
	return group, err == nil && name == fmt.Sprintf(fileName, group)
}

// copyBytes is roughly how many bytes of entry data are stored in one commit while a log is copied.
const copyBytes = 4 << 20

// EncryptCopy writes an encrypted copy of a group's plaintext log. Encrypting in place would leave plaintext in
// BoltDB's free pages.
func EncryptCopy(keys *crypt.Keys, group uint32, from, to string) (err error) {
	source, entries, err := newProvider(Options{}).openFile(group, from)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, source.Close()) }()

	target, _, err := newProvider(Options{Keys: keys}).openFile(group, to)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, target.Close()) }()

	for _, key := range []string{raftlog.KeyCurrentTerm, keyVote} {
		value, err := source.get([]byte(key))
		if err == nil {
			err = target.set([]byte(key), value)
		}
		if err != nil && !errors.Is(err, raftlog.ErrKeyNotFound) {
			return err
		}
	}

	var batch []*raft.Log
	size := 0
	for i, index := range entries {
		e := new(raft.Log)
		if err := source.GetLog(index, e); err != nil {
			return err
		}

		batch = append(batch, e)
		size += len(e.Data)
		if size >= copyBytes || i == len(entries)-1 {
			if err := target.StoreLogs(batch); err != nil {
				return err
			}
			batch = nil
			size = 0
		}
	}

	return nil
}
