package startup

import (
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"math/rand"
	"slices"
	"strconv"
	"strings"
	"unicode/utf16"

	"castd.test/conformance/harness"
)

// pair is a key with a value: nil, a string, an int, a bool, a list or an object.
type pair struct {
	key   string
	value any
}

type object []pair

// yamlWriter writes values in random forms of YAML.
type yamlWriter struct {
	random *rand.Rand
	// isUpperCase says for each key how it is spelled in the whole file.
	isUpperCase map[string]bool
}

func (w yamlWriter) pick(choices ...string) string { return harness.Pick(w.random, choices...) }

// file returns a whole file as text and in some encoding.
func (w yamlWriter) file(settings object) (string, []byte) {
	body := w.block(settings, w.pick("", "", "  "))
	if w.random.Intn(5) == 0 {
		body = w.flow(settings) + "\n"
	}
	text := w.pick("", "", "---\n", "%YAML 1.1\n---\n", "# für 😀\n\n") + body + w.pick("", "", "...\n", "---\n", "---\nname: later\n", "# end")
	text = strings.ReplaceAll(text, "\n", w.pick("\n", "\n", "\r\n", "\r\n", "\r", "\u0085"))
	return text, harness.Pick(w.random, []byte(text), []byte("\ufeff"+text),
		toUTF16(binary.LittleEndian, "\ufeff"+text), toUTF16(binary.BigEndian, "\ufeff"+text))
}

func toUTF16(order binary.AppendByteOrder, text string) (encoded []byte) {
	for _, unit := range utf16.Encode([]rune(text)) {
		encoded = order.AppendUint16(encoded, unit)
	}
	return encoded
}

// withMerges moves some neighbouring pairs below merge keys.
func (w yamlWriter) withMerges(pairs object) object {
	if len(pairs) > 0 && w.random.Intn(5) < 2 {
		from := w.random.Intn(len(pairs))
		to := from + 1 + w.random.Intn(len(pairs)-from)
		middle := (from + to) / 2
		merged := harness.Pick[any](w.random, pairs[from:to], []any{pairs[middle:to], pairs[from:middle]})
		pairs = slices.Concat(pairs[:from], object{{"<<", merged}}, pairs[to:])
	}
	return pairs
}

func (w yamlWriter) key(key string) string {
	if key == "<<" {
		return w.pick("<<", "<<", "!!merge <<")
	}
	if _, isDecided := w.isUpperCase[key]; !isDecided {
		w.isUpperCase[key] = w.random.Intn(8) == 0
	}
	if w.isUpperCase[key] {
		key = strings.ToUpper(key)
	}
	return w.pick(key, key, key+" ", `"`+key+`"`, "'"+key+"'")
}

func (w yamlWriter) block(pairs object, indent string) (text string) {
	for _, p := range w.withMerges(pairs) {
		key, value := w.key(p.key), w.blockValue(p.value, indent+w.pick(" ", "  ", "    "))
		_, isList := p.value.([]any)
		switch form := w.random.Intn(8); {
		case form == 0:
			text += indent + "? " + key + "\n" + indent + ":" + value
		case form == 1 && !isList:
			// Names of anchors are used again, and another anchor comes between one and its alias.
			anchor := fmt.Sprintf("a%d-%d", len(indent), w.random.Intn(2))
			text += indent + "x-value: &" + anchor + value
			text += fmt.Sprintf("%sx-other: &b%d other\n", indent, w.random.Intn(100))
			text += indent + key + ": *" + anchor + "\n"
		default:
			text += indent + key + ":" + value
		}
		text += w.pick("", "", "", "\n", "# name: comment\n")
	}
	return text
}

func (w yamlWriter) blockValue(value any, indent string) string {
	if w.random.Intn(2) == 0 {
		switch value := value.(type) {
		case object:
			if len(value) > 0 {
				return "\n" + w.block(value, indent)
			}
		case []any:
			text := "\n"
			for _, item := range value {
				text += indent + "-" + w.blockValue(item, indent+"  ")
			}
			return text
		case string:
			return w.pick(" ", "\n"+indent, " |-\n"+indent, " >-\n"+indent) + value + "\n"
		case nil:
			return "\n"
		}
	}
	return " " + w.flow(value) + w.pick("", "", " \t", " # comment") + "\n"
}

func (w yamlWriter) flow(value any) string {
	var items []string
	switch value := value.(type) {
	case object:
		for _, p := range w.withMerges(value) {
			items = append(items, w.key(p.key)+": "+w.flow(p.value))
		}
		return "{" + strings.Join(items, w.pick(", ", ",\n", ",\n\t")) + "}"
	case []any:
		for _, item := range value {
			items = append(items, w.flow(item))
		}
		return "[" + strings.Join(items, ", ") + w.pick("]", ",\n]")
	case string:
		quoted := strconv.Quote(value)
		return w.pick(quoted, strconv.QuoteToASCII(value), "'"+strings.ReplaceAll(value, "'", "''")+"'",
			quoted[:2]+"\\\n  "+quoted[2:], "!!str "+quoted, "!custom "+quoted,
			"!!binary "+base64.StdEncoding.EncodeToString([]byte(value)))
	case int:
		digits := strconv.Itoa(value)
		format := w.pick("+%d", "0%o", "0o%o", "0x%x", "0X%X", "0b%b", "%d.0", "%d.", "%d0e-1", "!!int '%d'", "!!float 0%o")
		return w.pick(digits, digits[:1]+"_"+digits[1:], fmt.Sprintf(format, value), fmt.Sprintf(format, value))
	case bool:
		if value {
			return w.pick("true", "True", "TRUE", "yes", "Y", "On", "!!bool 'yes'")
		}
		return w.pick("false", "False", "FALSE", "NO", "n", "off", "!!bool 'no'")
	}
	return w.pick("~", "null", "NULL", "!!null ''")
}
