package storage

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"hash"
	"hash/crc32"
	"io"
	"io/fs"
	"os"
	"slices"
	"strconv"
	"sync"

	"github.com/go-json-experiment/json"
	"github.com/hashicorp/raft"

	"forebay/wal/disk"
)

// SnapshotStore implements raft.SnapshotStore and keeps only the newest snapshot. The FSM state and
// Raft's snapshot metadata are stored in one file, under one checksum. The checksum covers the
// metadata because the metadata lists the cluster's members, and corruption of that list must not
// go unnoticed. The file has three parts:
//
//	metadata  one line of JSON
//	state     the bytes that the FSM wrote
//	checksum  4 bytes, big-endian, the CRC-32C of all preceding bytes
//
// The state can be a large part of the node's memory, so it is read from the file as a stream, and
// is held in memory only once while it is being written.
type SnapshotStore struct {
	path string

	mu sync.Mutex // held while the snapshot file is being written
}

// snapshotSink implements raft.SnapshotSink. It buffers the snapshot in memory until Close.
type snapshotSink struct {
	chunks [][]byte // a single growing buffer would need up to three times the memory
	store  *SnapshotStore
	meta   raft.SnapshotMeta
}

func newSnapshotChecksum() hash.Hash32 { return crc32.New(crc32.MakeTable(crc32.Castagnoli)) }

// Create implements raft.SnapshotStore. It never fails, because nothing is written to disk until
// the returned raft.SnapshotSink is closed.
func (s *SnapshotStore) Create(
	version raft.SnapshotVersion, index, term uint64, members raft.Configuration,
	membersIndex uint64, _ raft.Transport,
) (raft.SnapshotSink, error) {
	return &snapshotSink{store: s,
		meta: raft.SnapshotMeta{Version: version, ID: strconv.FormatUint(index, 10), Index: index, Term: term,
			Configuration: members, ConfigurationIndex: membersIndex}}, nil
}

// List implements raft.SnapshotStore. It returns at most one snapshot.
func (s *SnapshotStore) List() ([]*raft.SnapshotMeta, error) {
	meta, content, err := s.Open("")
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return []*raft.SnapshotMeta{meta}, content.Close()
}

// Open implements raft.SnapshotStore. It ignores the snapshot ID, because only the newest snapshot
// is kept. The error wraps disk.ErrCorrupt if the checksum does not match, and fs.ErrNotExist if
// there is no snapshot.
func (s *SnapshotStore) Open(string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	file, err := os.Open(s.path)
	if err != nil {
		return nil, nil, fmt.Errorf("read snapshot: %w", err)
	}
	meta, state, err := readSnapshotFile(file)
	if err != nil {
		return nil, nil, errors.Join(fmt.Errorf("read %s: %w", s.path, err), file.Close())
	}
	return meta, struct {
		io.Reader
		io.Closer
	}{state, file}, nil
}

// readSnapshotFile verifies the checksum of file, and returns the metadata and the state.
func readSnapshotFile(file *os.File) (meta *raft.SnapshotMeta, state io.Reader, err error) {
	info, err := file.Stat()
	if err != nil {
		return nil, nil, err
	}
	size, checksum := max(info.Size()-crc32.Size, 0), newSnapshotChecksum()
	if _, err := io.CopyN(checksum, file, size); err != nil {
		return nil, nil, err
	}
	storedChecksum, err := io.ReadAll(file)
	if err != nil {
		return nil, nil, err
	}
	if size == 0 || !bytes.Equal(storedChecksum, checksum.Sum(nil)) {
		return nil, nil, fmt.Errorf("%w: checksum mismatch", disk.ErrCorrupt)
	}
	content := bufio.NewReader(io.NewSectionReader(file, 0, size))
	line, err := content.ReadBytes('\n')
	if err == nil {
		// Ignore unknown fields, which a later version of the Raft library may add.
		err = json.Unmarshal(line, &meta)
	}
	return meta, content, err
}

func (s *snapshotSink) Write(p []byte) (int, error) {
	s.chunks = append(s.chunks, bytes.Clone(p))
	s.meta.Size += int64(len(p))
	return len(p), nil
}

func (s *snapshotSink) ID() string { return s.meta.ID }

func (s *snapshotSink) Cancel() error { return nil }

// Close writes the snapshot to disk, unless a newer snapshot has been installed from the leader in
// the meantime.
func (s *snapshotSink) Close() error {
	s.store.mu.Lock()
	defer s.store.mu.Unlock()
	if existing, err := s.store.List(); err != nil || (len(existing) > 0 && existing[0].Index > s.meta.Index) {
		return err
	}
	if err := disk.ReplaceFile(s.store.path, disk.OwnerOnlyPermissions, s.writeFile); err != nil {
		return fmt.Errorf("write %s: %w", s.store.path, err)
	}
	return nil
}

func (s *snapshotSink) writeFile(file io.Writer) error {
	meta, err := json.Marshal(s.meta)
	if err != nil {
		return err
	}
	checksum := newSnapshotChecksum()
	for _, chunk := range slices.Concat([][]byte{meta, {'\n'}}, s.chunks) {
		if _, err := io.MultiWriter(file, checksum).Write(chunk); err != nil {
			return err
		}
	}
	_, err = file.Write(checksum.Sum(nil))
	return err
}
