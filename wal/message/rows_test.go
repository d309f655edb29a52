package message

import "testing"

// A batch of 5,000 reports can take longer than the messages are held for them.
func TestReportCountsAsSeveralRows(t *testing.T) {
	for want, m := range map[int]Message{
		1:             {Account: "acme", Channel: ChannelArchive},
		3:             {Account: "acme", Channel: ChannelWebhook, EndpointIDs: []string{"a", "b"}},
		rowsPerReport: {Account: ReportsAccount, Channel: ChannelArchive},
	} {
		if got, peeked := m.RowCount(), PeekRowCount(m.AppendEncoded(nil)); got != want || peeked != want {
			t.Errorf("%+v has %d rows, and %d when encoded; want %d", m, got, peeked, want)
		}
	}
}
