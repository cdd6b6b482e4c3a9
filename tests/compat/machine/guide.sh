# Steps through the code blocks of the guides in docs/operations. Source this file after lib.sh, in the repository root.
#
#   section GUIDE HEADING         Moves the cursor to a "## " heading.
#   next_block KIND               Sets $block to the section's next code block, whose language must be KIND.
#                                 If $edit is set, it is a sed script that adapts the block.
#   all_blocks_followed GUIDE...  Fails, and prints their locations, if next_block has not visited some blocks.

section() {
  page=docs/operations/$1.md
  cursor=$(grep -nxF "## $2" "$page" | cut -d: -f1)
}

next_block() {
  local end
  read -r cursor end < <(awk -v from="$cursor" 'NR > from && /^(```|## )/ { printf "%d ", NR } END { print "" }' "$page" | cut -d' ' -f1,2)
  [ "$(sed -n "${cursor}p" "$page")" = "\`\`\`$1" ] || return
  echo "$page:$cursor" >>"$MACHINE_DIR/followed"
  block=$(sed -n "$((cursor + 1)),$((end - 1))p" "$page" | sed "${edit:-}")
  cursor=$end
}

all_blocks_followed() {
  local guide
  for guide; do
    grep -Hn '^```' "docs/operations/$guide.md" | awk -F: 'NR % 2 { print $1 ":" $2 }'
  done | { ! grep -vxFf "$MACHINE_DIR/followed"; }
}
