package storage

import (
	"bytes"
	"errors"
	"io"
	"io/fs"
	"strconv"
	"sync"

	"github.com/hashicorp/raft"

	"forebay/wal/disk"
)

// Snapshots keeps the newest snapshot (raft.SnapshotStore), in one file with raft's description of
// it. That names the members, so it needs the same checksum as the state.
type Snapshots struct {
	path string

	mu sync.Mutex // held while the file is written
}

type snapshot struct {
	Meta  raft.SnapshotMeta `json:"meta"`
	State []byte            `json:"state"`
}

// sink is a snapshot that is being written.
type sink struct {
	bytes.Buffer
	store *Snapshots
	meta  raft.SnapshotMeta
}

func (s *Snapshots) Create(
	version raft.SnapshotVersion, index, term uint64, members raft.Configuration,
	membersIndex uint64, _ raft.Transport,
) (raft.SnapshotSink, error) {
	return &sink{store: s, meta: raft.SnapshotMeta{Version: version, ID: strconv.FormatUint(index, 10), Index: index, Term: term,
		Configuration: members, ConfigurationIndex: membersIndex}}, nil
}

func (s *Snapshots) List() ([]*raft.SnapshotMeta, error) {
	meta, _, err := s.Open("")
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return []*raft.SnapshotMeta{meta}, err
}

// Open returns the newest snapshot, whichever is asked for.
func (s *Snapshots) Open(string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	var newest snapshot
	err := disk.ReadChecksummedJSON(s.path, &newest)
	return &newest.Meta, io.NopCloser(bytes.NewReader(newest.State)), err
}

func (s *sink) ID() string { return s.meta.ID }

func (s *sink) Cancel() error { return nil }

// Close writes the snapshot, unless the leader has sent a newer one meanwhile.
func (s *sink) Close() error {
	s.store.mu.Lock()
	defer s.store.mu.Unlock()
	if have, err := s.store.List(); err != nil || len(have) > 0 && have[0].Index > s.meta.Index {
		return err
	}
	s.meta.Size = int64(s.Len())
	return disk.WriteChecksummedJSON(s.store.path, snapshot{s.meta, s.Bytes()})
}
