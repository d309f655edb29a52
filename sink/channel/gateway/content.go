package gateway

import "forebay/wal/message"

// OptionalContent says which content, apart from the body, a provider's templates send.
type OptionalContent struct{ hasSubject, hasData bool }

// OptionalContent inspects the templates. Callers should keep the result.
func (s *Settings) OptionalContent() OptionalContent {
	return OptionalContent{s.templatesUseField(".Subject"), s.templatesUseField(".Data")}
}

// UnsentField returns the API's name of a field that m sets and the provider would drop, or "".
func (c OptionalContent) UnsentField(m *message.Message) string {
	switch {
	case len(dataOf(m)) > 0 && !c.hasData:
		return "data"
	case m.Subject != "" && !c.hasSubject:
		return "subject"
	}
	return ""
}

func dataOf(m *message.Message) map[string]string {
	if m.Parts == nil {
		return nil
	}
	return m.Parts.Data
}
