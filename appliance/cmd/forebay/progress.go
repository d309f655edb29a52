package main

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/httpapi/admin"
)

// callWithProgress sends an admin API request, and shows the progress reports of a long operation.
func (a *app) callWithProgress(
	ctx context.Context, c *admin.Client, request string, body any,
) (jsontext.Value, error) {
	progress := newProgressPrinter(a.stderr)
	defer progress.clear()
	c.OnProgress = progress.show
	return admin.Call[jsontext.Value](ctx, c, request, body)
}

// progressPrinter shows on standard error the progress of a command that handles many messages. On
// a terminal, each report replaces the previous report. Elsewhere, each report gets its own line.
type progressPrinter struct {
	out         io.Writer
	lastShownAt time.Time
	isLineOpen  bool // the terminal's cursor is at the end of a report
}

func newProgressPrinter(out io.Writer) *progressPrinter {
	return &progressPrinter{out: out, lastShownAt: time.Now()}
}

func (p *progressPrinter) show(progress admin.Progress) {
	p.lastShownAt = time.Now()
	unit := cmp.Or(progress.Unit, "messages")
	text := sanitizeText(fmt.Sprintf("%d %s %s so far", progress.Count, unit, progress.Action))
	if !isTerminal(p.out) {
		fmt.Fprintln(p.out, text)
		return
	}
	p.clear()
	fmt.Fprint(p.out, text)
	p.isLineOpen = true
}

// showIfDue is like show, but shows at most one report per admin.ProgressInterval. A command that
// ends within that interval shows no report.
func (p *progressPrinter) showIfDue(action string, count int) {
	if time.Since(p.lastShownAt) >= admin.ProgressInterval {
		p.show(admin.Progress{Action: action, Count: count})
	}
}

// clear removes the last report from the terminal. Call clear before printing anything else.
func (p *progressPrinter) clear() {
	if p.isLineOpen {
		fmt.Fprint(p.out, "\r\x1b[K") // carriage return, then ECMA-48 "erase in line"
		p.isLineOpen = false
	}
}

// exportWriter passes an export on to out, and shows the number of exported messages as progress.
type exportWriter struct {
	out       io.Writer
	progress  *progressPrinter
	lineCount int
}

func (w *exportWriter) Write(data []byte) (int, error) {
	n, err := w.out.Write(data)
	w.lineCount += bytes.Count(data[:n], []byte("\n"))
	w.progress.showIfDue("exported", w.lineCount)
	return n, err
}
