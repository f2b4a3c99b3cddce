-- GA is at positions 1, 6 and 11 of the strand. A negative start searches backward; 0 means not found.
CREATE STREAM strands (sample INT KEY, bases STRING, primer STRING, skip_to INT) WITH (kafka_topic='strands', value_format='JSON');
CREATE STREAM motifs AS
  SELECT sample, INSTR(bases, 'GA') AS first_hit, INSTR(bases, 'GA', 2) AS next_hit, INSTR(bases, 'GA', 2, 2) AS second_after,
         INSTR(bases, 'GA', -1) AS last_hit, INSTR(bases, 'GA', -skip_to, 2) AS second_backward,
         INSTR(bases, 'GA', skip_to, 4) AS too_few, INSTR(primer, 'GA') AS in_null,
         REGEXP_EXTRACT('C+', bases) AS first_run, REGEXP_EXTRACT('(T+)C(GA.)', bases, 2) AS second_group,
         REGEXP_EXTRACT('U', bases) AS no_match, REGEXP_EXTRACT_ALL('[ACGT]{3}', bases) AS codons,
         REGEXP_REPLACE(bases, 'GA.', '-') AS cut_out, REGEXP_SPLIT_TO_ARRAY(bases, 'T+|CC') AS fragments,
         FIELD('G', 'A', 'C', 'G', 'T') AS base_number, FIELD(primer, 'A', 'C') AS number_of_null,
         ELT(3, 'A', 'C', 'G', 'T') AS third_base, ELT(skip_to, 'A', 'C') AS no_such_base
  FROM strands;
