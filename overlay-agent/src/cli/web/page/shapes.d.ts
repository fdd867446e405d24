// What a part of the document is to be.

export type Attributes = Record<string, string | number | boolean | null | undefined>;
export type Shape = { tag: string; attributes: Attributes; children: (Shape | string)[] };
export type Content = Shape | string | number | false | null | undefined | Content[];
