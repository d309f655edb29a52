package gateway

import (
	"cmp"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/sink"
	"forebay/wal/message"
)

// ReportSettings describes a provider's delivery reports. The pointers address the result of
// FieldsAsJSON.
type ReportSettings struct {
	Enabled bool `yaml:"enabled" default:"true" change:"live"`
	// MessageIDPointer locates the provider's ID, which is needed if the response to the send was
	// lost. CodePointer locates the provider's code for a failure.
	MessageIDPointer string `yaml:"id_pointer" change:"live"`
	CodePointer      string `yaml:"code_pointer" change:"live"`
	// MaxURLLength is the length of the longest URL that the provider accepts; 0 means no limit.
	MaxURLLength int `yaml:"max_url_length" range:"0 10000" change:"live"`
	// Rules classify reports. The first rule that matches decides.
	Rules []Rule `yaml:"rules" change:"live"`
}

const (
	outcomeDelivered = "delivered"
	reportURLField   = ".ReportURL"
)

// reportOutcomes lists the outcomes of a rule for reports. Only outcomeQueueFull causes a retry. In
// the other cases, the provider may already have charged for the message, or it is too late.
var reportOutcomes = []string{outcomeSent, outcomeDelivered, "failed", "failed_sender",
	"failed_route", "failed_content", "opted_out", "suppress", "bounce", "unregistered",
	outcomeQueueFull, "queue_expired"}

// WantsReports reports whether the settings ask for delivery reports.
func (s *Settings) WantsReports() bool {
	return s.Reports.Enabled && s.templatesUseField(reportURLField)
}

// RequestsReports reports whether the named provider is given a report URL below publicURL with
// each message. publicURL may be empty.
func (s *Settings) RequestsReports(publicURL, provider string) bool {
	return publicURL != "" && s.WantsReports() && s.CheckReportURL(publicURL, provider) == ""
}

// CheckReportURL returns why the named provider cannot use a report URL below publicURL, and what
// to do about it, or "". A provider may reject the whole message because of such a URL.
func (s *Settings) CheckReportURL(publicURL, provider string) (violation string) {
	length := len(HookURL(publicURL, provider, "")) + ReportTokenLength
	switch limit := s.Reports.MaxURLLength; {
	case limit > 0 && length > limit:
		return fmt.Sprintf("would exceed %d characters; shorten http.public_url or the "+
			"provider's name", limit)
	case isLoopbackURL(publicURL) && !isLoopbackURL(s.Origin()):
		return "would have a loopback address; set http.public_url to a URL that the provider " +
			"can reach"
	}
	return ""
}

func isLoopbackURL(text string) bool {
	u, err := url.Parse(text)
	return err == nil && message.IsLoopbackHost(u.Hostname())
}

func (s *Settings) validateReports() (errs []ConfigError) {
	r := &s.Reports
	if s.WantsReports() && len(r.Rules) == 0 {
		errs = append(errs, ConfigError{Key: "reports.rules",
			Text: "is empty, but a template uses " + reportURLField})
	}

	for _, p := range []struct{ key, value string }{
		{"reports.id_pointer", r.MessageIDPointer}, {"reports.code_pointer", r.CodePointer},
	} {
		if !jsontext.Pointer(p.value).IsValid() {
			errs = append(errs, ConfigError{Key: p.key,
				Text: "is not a JSON pointer; for example, write /id"})
		}
	}

	hasIDs := r.MessageIDPointer != "" && s.MessageIDPointer != ""
	for i, rule := range r.Rules {
		problem := ""
		switch {
		case rule.Contains != "":
			problem = "has contains, which applies only to responses; use pointer and values"
		case rule.Status != "" || rule.Pointer == "":
			problem = "needs pointer and values, and no status, because a report is a request"
		case !slices.Contains(reportOutcomes, rule.Outcome):
			problem = fmt.Sprintf("has the outcome %q; use one of %s",
				rule.Outcome, strings.Join(reportOutcomes, ", "))
		case rule.Outcome == outcomeQueueFull && !hasIDs:
			problem = "causes a retry, so it needs id_pointer and reports.id_pointer, which tell " +
				"the reports of different attempts apart"
		default:
			rule.Outcome = outcomeSent // valid for responses too
			problem = rule.describeViolation()
		}
		if problem != "" {
			errs = append(errs, ConfigError{Key: "reports.rules", Line: i + 1,
				Text: fmt.Sprintf("rule %d %s", i+1, problem)})
		}
	}
	return errs
}

// identifierPattern matches the IDs and codes that are taken from a report. Anything else may be
// free text, which could quote the message and would outlive its content.
var identifierPattern = regexp.MustCompile(`^[\w.:/+=@-]{1,128}$`)

// Split returns the fields of each report in the result of FieldsAsJSON. There are several if the
// pointer to the ID, or else that of the first rule, leads through an array.
func (s *ReportSettings) Split(fields []byte) ([][]byte, error) {
	if len(s.Rules) == 0 {
		return [][]byte{fields}, nil
	}
	return splitBatch(fields, cmp.Or(s.MessageIDPointer, s.Rules[0].Pointer))
}

// Classify converts the fields of one report (see Split). The caller must add the message's ID
// and channel, and the time. ok is false if no rule matches.
func (s *ReportSettings) Classify(fields []byte) (report message.Report, ok bool) {
	i := slices.IndexFunc(s.Rules, func(r Rule) bool { return r.matches(response{body: fields}) })
	if i < 0 {
		return message.Report{}, false
	}
	identifierAt := func(pointer string) string {
		return identifierPattern.FindString(jsonValueAt(fields, pointer))
	}
	report = message.Report{ProviderID: identifierAt(s.MessageIDPointer)}
	switch rule := &s.Rules[i]; rule.Outcome {
	case outcomeSent:
		report.Status = message.Sent
	case outcomeDelivered:
		report.Status = message.Delivered
	default:
		failure := sink.DeliveryError{Source: sink.InReport, ChannelCode: identifierAt(s.CodePointer)}
		failure.Classification, _ = rule.classification() // Validate has checked the outcome
		// A status such as "undelivered" does not say whose fault that is.
		if failure.Classification == recipientUnreachable && rule.Pointer != s.CodePointer {
			failure.Classification = deliveryFailed
		}
		failure.AddToReport(&report)
	}
	return report, true
}

var _ sink.ReportClassifier = (*Channel)(nil)

// ClassifyReport implements sink.ReportClassifier. Only one of reportOutcomes is retryable.
func (*Channel) ClassifyReport(*message.Failure) sink.Classification { return queueFull }
