package message

import "unsafe"

// MaxExpressRows is the most rows with which quiet accounts pass a backlog in one insert. A store
// should not make an insert of this size wait for the larger ones.
const MaxExpressRows = 250

// rowsPerReport is the cost of a report, whose insert first finds and changes the reported message,
// and may add a suppression and callbacks.
const rowsPerReport = 20

// RowCount returns what inserting the message costs a store: one row, and for an event another for
// each endpoint. A report has rowsPerReport. Batches are sized in this unit.
func (m *Message) RowCount() int {
	if m.IsReport() {
		return rowsPerReport
	}
	return 1 + len(m.EndpointIDs)
}

// PeekRowCount returns Message.RowCount for the output of Message.AppendEncoded, without allocating
// memory. It returns 1 if b cannot be decoded.
func PeekRowCount(b []byte) int {
	c := newDecoder(unsafe.String(unsafe.SliceData(b), len(b)))
	var m Message
	m.encodeOrDecodeFieldsBeforeLists(&c)
	if m.IsReport() {
		return rowsPerReport
	}

	endpointCount := 0
	encodeOrDecodeNumber(&c, &endpointCount, len(c.in))
	return 1 + endpointCount
}

// CountRows returns the sum of the entries' Message.RowCount.
func CountRows(entries []Entry) (rows int) {
	for i := range entries {
		rows += PeekRowCount(entries[i].Payload)
	}
	return rows
}
