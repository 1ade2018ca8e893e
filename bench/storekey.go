package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"firn.io/firn/internal/seal"
)

// keyedWork names the rates that keyedTurn returns.
var keyedWork = []string{"`firn backup`", "`firn backup verify`", "`firn tier now`",
	"cold reads, " + coldReads[0].name, "cold reads, " + coldReads[2].name}

// measureStoreKey compares backups and cold data with and without encryption, in turns.
func measureStoreKey(ctx context.Context, firn, dir string, o options) ([]string, error) {
	key := filepath.Join(dir, "store.key")
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	if _, err := seal.CreateFile(key); err != nil {
		return nil, err
	}
	turns := map[string][][]float64{}
	for range backupTurns {
		for _, file := range []string{"", key} {
			rates, err := keyedTurn(ctx, firn, filepath.Join(dir, "keyed"), file, o)
			if err != nil {
				return nil, err
			}
			fmt.Fprintf(os.Stderr, "storekey: encrypted %v: %.1f MiB/s\n", file != "", rates)
			turns[file] = append(turns[file], rates)
		}
	}
	lines := []string{"\n### Encrypted stores\n",
		fmt.Sprintf("`firn up` with one node, and an S3 server (versitygw) with its data in memory, on the same machine. %d MiB of incompressible data. Medians of %d turns.",
			backupBytes>>20, backupTurns),
		"\n| | plain | with `--store-key` | ratio (aim: >= 0.85) |\n|---|---|---|---|"}
	for i, what := range keyedWork {
		median := func(file string) float64 {
			var rates []float64
			for _, turn := range turns[file] {
				rates = append(rates, turn[i])
			}
			slices.Sort(rates)
			return rates[len(rates)/2]
		}
		lines = append(lines, fmt.Sprintf("| %s | %.1f MiB/s | %.1f MiB/s | **%.2f** |", what, median(""), median(key),
			median(key)/median("")))
	}
	return lines, nil
}

// keyedTurn measures a new server and a new store, in MiB/s.
func keyedTurn(ctx context.Context, firn, dir, key string, o options) (rates []float64, err error) {
	objects, err := os.MkdirTemp("/dev/shm", "firn-bench-")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(objects), os.RemoveAll(dir)) }()
	b := &tierBench{o: o}
	if err := b.startStore(ctx, objects); err != nil {
		return nil, err
	}
	defer b.store.stop()
	if b.running, err = startFirn(ctx, firn, dir, "--tier", b.address, "--tier-after", "never", "--store-key", key,
		"--memory", "64M", "--ssd-size", "0"); err != nil {
		return nil, err
	}
	defer b.running.stop()
	if err := b.waitReady(ctx); err != nil {
		return nil, err
	}
	fill := job{rw: "write", blockBytes: 1 << 20, depth: 4, sizeBytes: backupBytes}
	if _, err := runFio(ctx, b.uri, fill, 0); err != nil {
		return nil, err
	}
	for _, args := range [][]string{{"backup", "bench", b.address, "--store-key", key},
		{"backup", "verify", b.address, "--store-key", key}, {"tier", "now", "bench"}} {
		begun := time.Now()
		if _, err := b.command(ctx, args...); err != nil {
			return nil, err
		}
		rates = append(rates, float64(backupBytes>>20)/time.Since(begun).Seconds())
	}
	for i, j := range []job{coldReads[0], coldReads[2]} {
		j.sizeBytes = backupBytes
		r, err := runFio(ctx, b.uri, j, []time.Duration{0, o.each}[i]) // one sequential pass, which no cache helps
		if err != nil {
			return nil, err
		}
		rates = append(rates, r.iops*float64(j.blockBytes)/(1<<20))
	}
	return rates, nil
}
