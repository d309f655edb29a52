package badgerfile

import (
	"reflect"

	"github.com/dgraph-io/badger/v4/table"
)

// IsPatched reports whether Badger was compiled with packaging/badger/compaction.patch. It looks
// for a field that the patch adds, because test binaries do not record their modules.
func IsPatched() bool {
	_, ok := reflect.TypeFor[table.Iterator]().FieldByName("readErr")
	return ok
}
