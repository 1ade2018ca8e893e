package raftgroup

import "fmt"

// raftLogger logs Raft's warnings at debug level, because Raft copes with their causes by itself. It
// drops routine messages about elections and lost messages. Panicf and Fatalf are Raft's
// assertions.
type raftLogger struct{ g *Group }

func (raftLogger) Debug(...any)          {}
func (raftLogger) Debugf(string, ...any) {}
func (raftLogger) Info(...any)           {}
func (raftLogger) Infof(string, ...any)  {}

func (l raftLogger) Warning(v ...any)            { l.say(fmt.Sprint(v...)) }
func (l raftLogger) Warningf(f string, v ...any) { l.say(fmt.Sprintf(f, v...)) }
func (l raftLogger) Error(v ...any)              { l.say(fmt.Sprint(v...)) }
func (l raftLogger) Errorf(f string, v ...any)   { l.say(fmt.Sprintf(f, v...)) }
func (l raftLogger) Fatal(v ...any)              { l.broken(fmt.Sprint(v...)) }
func (l raftLogger) Fatalf(f string, v ...any)   { l.broken(fmt.Sprintf(f, v...)) }
func (l raftLogger) Panic(v ...any)              { l.broken(fmt.Sprint(v...)) }
func (l raftLogger) Panicf(f string, v ...any)   { l.broken(fmt.Sprintf(f, v...)) }
func (l raftLogger) say(text string) {
	l.g.host.cfg.Log.Debug("raft", "group", l.g.cfg.Group, "text", text)
}
func (l raftLogger) broken(text string) { panic(fmt.Sprintf("raft group %d: %s", l.g.cfg.Group, text)) }
