package client

import (
	"crypto/rand"
	"fmt"
	"time"
)

// NewIdempotencyKey returns a new UUIDv7 (RFC 9562 §5.7). Keys that begin with the time are
// cheaper for the server's database to index than random ones.
func NewIdempotencyKey() string {
	var random [10]byte
	_, _ = rand.Read(random[:])       // never fails
	random[0] = 0x70 | random[0]&0x0f // version
	random[2] = 0x80 | random[2]&0x3f // variant
	millis := time.Now().UnixMilli()
	return fmt.Sprintf("%08x-%04x-%x-%x-%x",
		millis>>16, millis&0xffff, random[:2], random[2:4], random[4:])
}
