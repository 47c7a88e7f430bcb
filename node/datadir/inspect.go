package datadir

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/crypt"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// StoredLog is the Raft log of one group in the data directory of a stopped node.
type StoredLog struct {
	Group uint32
	// Applied is the last log entry that the stored state includes. Entries after it may or may not be committed, because the state is
	// written later than the log, except on a clean shutdown.
	Applied fsm.Applied
	// First and Last are the bounds of the log, 0 if it is empty.
	First, Last uint64
	log         raftlog.Log
	closers     []func() error
}

// OpenStoredLog opens the log of a group for reading, without changing anything on disk. ring may be nil if the
// directory is not encrypted.
func OpenStoredLog(dir string, group uint32, ring crypt.Ring) (_ *StoredLog, err error) {
	s := &StoredLog{Group: group}
	defer func() {
		if err != nil {
			err = errors.Join(fmt.Errorf("log of group %d in %s: %w", group, dir, err), s.Close())
		}
	}()

	if _, err := os.Stat(filepath.Join(dir, identityFile)); err != nil {
		return nil, err
	}

	id, _, err := loadIdentity(vfs.Default, dir)
	if err != nil {
		return nil, err
	}

	loadRing := func(context.Context) (crypt.Ring, error) { return ring, nil }
	d := newDir(Options{Path: dir, Encryption: Encryption{Ring: loadRing}})
	if _, err := d.checkNotTooOld(context.Background(), id); err != nil {
		return nil, err
	}

	keys, err := readKeys(vfs.Default, dir, ring)
	if err != nil {
		return nil, err
	}

	registry, err := fsm.New() // only the state machine's internal rows are read, so no data type is needed
	if err != nil {
		return nil, err
	}

	state, err := storage.Open(storage.Options{Divide: registry.Divide, Dir: filepath.Join(dir, stateDir), Keys: keys, ReadOnly: true, OnFatal: ExitUnreadable})
	if err != nil {
		return nil, err
	}
	s.closers = append(s.closers, state.Close)

	view := state.Shard(group).View()
	s.Applied, err = fsm.ReadApplied(view)
	_ = view.Close()
	if err != nil {
		return nil, err
	}

	provider, err := openStoredLogs(dir, group, keys)
	if err != nil {
		return nil, err
	}
	s.closers = append(s.closers, provider.Close)

	if s.log, err = provider.Open(group); err != nil {
		return nil, err
	}
	s.closers = append(s.closers, s.log.Close)

	var firstErr, lastErr error
	s.First, firstErr = s.log.FirstIndex()
	s.Last, lastErr = s.log.LastIndex()
	return s, errors.Join(firstErr, lastErr)
}

// openStoredLogs opens the logs in the format that the node uses for the group.
func openStoredLogs(dir string, group uint32, keys *crypt.Keys) (raftlog.Provider, error) {
	path := filepath.Join(dir, raftDir)
	if group == catalogGroup {
		path = filepath.Join(dir, catalogDir)
	}

	_, err := os.Stat(filepath.Join(path, boltFile(group)))
	return Database{Path: path, Bolt: err == nil}.OpenLogs(raftlog.Options{Keys: keys, ReadOnly: true})
}

// ExitUnreadable reports that the stored data cannot be read, and exits the process.
func ExitUnreadable(err error) {
	fmt.Fprintln(os.Stderr, "the stored data cannot be read:", err)
	os.Exit(1)
}

// Entries calls f with each entry in order. It skips the gaps left by installed snapshots.
func (s *StoredLog) Entries(f func(*raft.Log) error) error {
	for index := s.First; index <= s.Last && index > 0; index++ {
		var l raft.Log
		switch err := s.log.GetLog(index, &l); {
		case errors.Is(err, raft.ErrLogNotFound):
			continue
		case err != nil:
			return fmt.Errorf("log of group %d: %w", s.Group, err)
		}

		if err := f(&l); err != nil {
			return err
		}
	}
	return nil
}

// Close closes the files.
func (s *StoredLog) Close() error {
	var errs []error
	for i := len(s.closers) - 1; i >= 0; i-- {
		errs = append(errs, s.closers[i]())
	}
	s.closers = nil
	return errors.Join(errs...)
}

// StoredEncryption returns the encryption status of a data directory. The node may be running.
func StoredEncryption(dir string) (crypt.Status, error) {
	if _, err := os.Stat(filepath.Join(dir, identityFile)); err != nil {
		return crypt.Status{}, fmt.Errorf("%s is not a readable data directory: %w", dir, err)
	}
	return crypt.ReadStatus(vfs.Default, dir)
}

// StoredJoinSecret returns the join secret in a data directory. The node may be running. ring may be nil if the
// directory is not encrypted.
func StoredJoinSecret(dir string, ring crypt.Ring) (string, error) {
	keys, err := readKeys(vfs.Default, dir, ring)
	if err != nil {
		return "", err
	}
	return readSecret(keys.FS(vfs.Default), filepath.Join(dir, secretFile), keys != nil)
}
