# Summarizes the output of `cargo test`: the start of each failure's messages, the failed tests, and the totals.

/^---- .* stdout ----$/ { in_failure = 1; left = 5 }
# A test may print a lot before it panics.
in_failure && / panicked at / { left = 30 }
/^failures:$/ { in_failure = left = 0 }
left > 0 { left--; print substr($0, 1, 400) }

# A test that runs itself in a child process quotes the child's results.
in_failure { next }
/^test .* FAILED$|^error: test failed|process didn't exit successfully|has overflowed its stack/ { names = names $0 "\n" }
/^test result:/ { passed += $4; failed += $6; ignored += $8 }

END {
    printf "%s", names
    if (passed + failed) printf "%d passed, %d failed, %d skipped\n", passed, failed, ignored
}
